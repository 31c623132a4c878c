"""Follows the guide to scheduled events in the application of a framework guide, while its relay runs."""

import shlex
from pathlib import Path
from urllib.parse import urlsplit

from reader import Block, Reader, expect, psql, sections, wait_for

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/scheduled-events.md"
EXAMPLES = Path(__file__).resolve().parents[1] / "scheduled/README.md"

LARAVEL = r"""
use App\PaymentDeadline;
(require 'bootstrap/app.php')->make(Illuminate\Contracts\Console\Kernel::class)->bootstrap();
foreach ([101, 102, 103, 104] as $order) {
    PaymentDeadline::schedule($order, now()->addMinutes(30));
}
echo implode(' ', array_map('json_encode', [
    PaymentDeadline::reschedule(102, now()->addMinutes(40)),
    PaymentDeadline::cancel(103),
    PaymentDeadline::cancel(103),
    PaymentDeadline::reschedule(103, now()),
    PaymentDeadline::reschedule(104, now()),
]));
"""

REMINDER = r"""
(require 'bootstrap/app.php')->make(Illuminate\Contracts\Console\Kernel::class)->bootstrap();
App\Reminder::sendTomorrow(105);
"""

DJANGO = """
from datetime import timedelta
from django.utils.timezone import now
from orders.deadlines import cancel, reschedule, schedule
for order in [101, 102, 103, 104]:
    schedule(order, now() + timedelta(minutes=30))
print(
    reschedule(102, now() + timedelta(minutes=40)),
    cancel(103),
    cancel(103),
    reschedule(103, now()),
    reschedule(104, now()),
)
"""

COMMANDS = {"Laravel": ["php", "-r", LARAVEL], "Django": ["python3", "manage.py", "shell", "-c", DJANGO]}


def schedule_events(reader: Reader, framework: str) -> None:
    """Of four events, the first waits, the second is postponed, the third is cancelled, and the fourth is advanced."""
    url = reader.environment["OWNER_URL"] = reader.environment["DATABASE_URL"]
    # In this zone, a time without its offset would be due at once.
    psql(url, f"ALTER DATABASE {urlsplit(url).path[1:]} SET timezone = 'Europe/Berlin'")
    [install] = sections(GUIDE)["Create the table"]
    commands = install.text.replace("--grants relay", f"--grants {reader.name}_relay").replace("TO app", "TO CURRENT_USER")
    reader.follow([Block("sh", commands), *sections(EXAMPLES)[framework]], is_localized=True)

    answers = reader.follow([Block("sh", shlex.join(COMMANDS[framework]) + "\n")], is_localized=True)
    expect("true true false false true", answers.lower())
    wait_for("the advanced event in Kafka", lambda: '{"id": 104}' in reader.records())
    waiting = psql(url, "SELECT aggregate_id FROM outbox_messages_scheduled ORDER BY available_at").split()
    assert waiting == ["101", "102"], f"these events still wait: {waiting}"


def delay_event(reader: Reader, code: list[Block]) -> None:
    """Gives the outbox of the Laravel guide a due column, and delays an event with the guide's code."""
    url = reader.environment["OWNER_URL"]
    psql(url, "ALTER TABLE outbox_messages ADD available_at timestamptz")
    reader.environment |= {"WALPOST_DATABASE_URL": url, "WALPOST_COLUMNS_AVAILABLE_AT": "available_at"}
    catch_up = Block("sh", "walpost run --until-caught-up\n")
    write = Block("sh", shlex.join(["php", "-r", REMINDER]) + "\n")
    reader.follow([*code, Block("sh", "walpost setup\n"), write, catch_up], is_localized=True)
    assert '{"id": 105}' not in reader.records(), "the reminder was published a day early"
    psql(url, "UPDATE outbox_messages SET available_at = now() WHERE aggregate_id = '105'")
    reader.follow([catch_up], is_localized=True)
    expect('{"id": 105}', reader.records())
