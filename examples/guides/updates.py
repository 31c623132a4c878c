"""Creates an event with a framework's model, and completes it with a second save in the same transaction."""

import shlex

from reader import Block, Reader, expect, wait_for

LARAVEL = r"""
use Illuminate\Support\Facades\DB;
(require 'bootstrap/app.php')->make(Illuminate\Contracts\Console\Kernel::class)->bootstrap();
class OutboxMessage extends Illuminate\Database\Eloquent\Model {
    public $timestamps = false;
    protected $guarded = [];
    protected $casts = ['payload' => 'array'];
}
DB::transaction(function () {
    $event = OutboxMessage::create([
        'aggregate_type' => 'order', 'aggregate_id' => 'placeholder', 'event_type' => 'OrderPlaced', 'payload' => [],
    ]);
    $event->aggregate_id = '106';
    $event->payload = ['id' => 106];
    $event->save();
});
"""

DJANGO = """
from django.db import transaction
from orders.models import OutboxMessage
with transaction.atomic():
    event = OutboxMessage.objects.create(
        aggregate_type="order", aggregate_id="placeholder", event_type="OrderPlaced", payload={}
    )
    event.aggregate_id, event.payload = "106", {"id": 106}
    event.save()
"""


def complete_event(reader: Reader, framework: str) -> None:
    """A relay must be running."""
    command = ["php", "-r", LARAVEL] if framework == "Laravel" else ["python3", "manage.py", "shell", "-c", DJANGO]
    reader.follow([Block("sh", shlex.join(command) + "\n")], is_localized=True)
    wait_for("the completed event", lambda: '{"id": 106}' in reader.records() or "placeholder" in reader.records())
    expect("\n106 ", "\n" + reader.records())
    assert "placeholder" not in reader.records(), "the event was published as it was inserted"
