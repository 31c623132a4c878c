package shop;

import jakarta.persistence.EntityManager;
import jakarta.persistence.LockModeType;
import java.util.Map;
import org.springframework.http.HttpStatus;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;

@RestController
public class Orders {
    private final EntityManager entities;
    private final Outbox outbox;

    Orders(EntityManager entities, Outbox outbox) {
        this.entities = entities;
        this.outbox = outbox;
    }

    @PostMapping("/orders")
    @Transactional
    public long place() {
        var order = new Order();
        entities.persist(order);
        outbox.record("order", order.id, "OrderPlaced", Map.of("amount", 0, "total", order.total));
        return order.id;
    }

    @PostMapping("/orders/{id}/items")
    @Transactional
    public void addItem(@PathVariable long id, @RequestParam long amount) {
        var order = entities.find(Order.class, id, LockModeType.PESSIMISTIC_WRITE);
        if (order == null) {
            throw new ResponseStatusException(HttpStatus.NOT_FOUND);
        }
        order.total += amount;
        outbox.record("order", id, "ItemAdded", Map.of("amount", amount, "total", order.total));
    }
}
