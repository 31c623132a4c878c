package shop;

import io.micrometer.tracing.Tracer;
import io.micrometer.tracing.propagation.Propagator;
import jakarta.persistence.EntityManager;
import java.util.HashMap;
import java.util.Map;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import tools.jackson.databind.json.JsonMapper;

/** Writes events in the caller's transaction. Copy this class into your application. */
@Component
public class Outbox {
    private final EntityManager entities;
    private final JdbcClient jdbc;
    private final JsonMapper mapper;
    private final Tracer tracer;
    private final Propagator propagator;

    Outbox(EntityManager entities, JdbcClient jdbc, JsonMapper mapper, Tracer tracer, Propagator propagator) {
        this.entities = entities;
        this.jdbc = jdbc;
        this.mapper = mapper;
        this.tracer = tracer;
        this.propagator = propagator;
    }

    @Transactional(propagation = Propagation.MANDATORY)
    public void record(String aggregateType, Object aggregateId, String eventType, Object payload) {
        entities.flush();
        jdbc.sql("""
                INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers)
                VALUES (?, ?, ?, ?::jsonb, ?::jsonb)""")
                .params(aggregateType, aggregateId.toString(), eventType, json(payload), json(traceHeaders()))
                .update();
    }

    private Map<String, String> traceHeaders() {
        var headers = new HashMap<String, String>();
        var context = tracer.currentTraceContext().context();
        if (context != null) {
            propagator.inject(context, headers, Map::put);
        }
        return headers;
    }

    private String json(Object value) {
        return mapper.writeValueAsString(value);
    }
}
