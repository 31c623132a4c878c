"""Follows the guide for the switch from a polling relay, while a Laravel application writes events.

The application's own relay runs under a private Supervisor. Besides the servers, the topics and the roles, the paths in
/etc and /usr/bin and the user walpost are replaced, and sudo is left out.
"""

import grp
import json
import os
import pty
import pwd
import re
import shutil
import socket
import subprocess
from collections import Counter, defaultdict
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

from reader import WAIT_SECONDS, Block, CommandFailed, Reader, expect, expect_shown, psql, sections, wait_for

SUPERVISOR = """
[supervisord]
nodaemon=true
logfile={etc}/supervisord.log
pidfile={etc}/supervisord.pid
childlogdir={etc}
[unix_http_server]
file={socket}
[rpcinterface:supervisor]
supervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface
[supervisorctl]
serverurl=unix://{socket}
[include]
files={etc}/supervisor/conf.d/*.conf
"""
# Each relay must publish at least this many events in each of its turns.
EVENTS = 100


class Team:
    """The application, its servers, and the reader who switches its relay."""

    def __init__(self, reader: Reader, topic: str) -> None:
        self.reader, self.topic = reader, topic
        self.etc = reader.directory / "etc"
        self.roles = {role: f"{reader.name}_{role}" for role in ["shop", "relay"]}
        psql(reader.server, f"CREATE ROLE {self.roles['shop']} LOGIN")
        reader.cleanup.callback(psql, reader.server, f"DROP ROLE IF EXISTS {', '.join(self.roles.values())}")
        self.admin_url = reader.create_database()
        psql(self.admin_url, f"ALTER DATABASE {urlsplit(self.admin_url).path[1:]} OWNER TO {self.roles['shop']}")
        with socket.create_server(("127.0.0.1", 0)) as free:
            reader.environment["WALPOST_HTTP"] = f"127.0.0.1:{free.getsockname()[1]}"
        del reader.environment["WALPOST_TOPIC"]
        reader.environment |= {"DB_CONNECTION": "pgsql", "DB_URL": self.url(self.roles["shop"])}

    def url(self, login: str) -> str:
        url = urlsplit(self.admin_url)
        return url._replace(netloc=f"{login}@{url.netloc.rpartition('@')[2]}").geturl()

    def localize(self, text: str) -> str:
        user, group = pwd.getpwuid(os.getuid()).pw_name, grp.getgrgid(os.getgid()).gr_name
        text = re.sub(r"(ROLE |as role |TO |//)(shop|relay)\b", lambda it: it[1] + self.roles[it[2]], text)
        text = re.sub(r"postgres://(\S+)@\S+", lambda it: self.admin_url if it[1] == "postgres" else self.url(it[1]), text)
        for old, new in [
            ("kafka.example:9092", self.reader.brokers),
            ("shop.", self.topic.removesuffix("order")),
            ("/etc/", f"{self.etc}/"),
            ("/usr/bin/walpost", str(self.reader.directory.parent / "walpost")),
            ("user=walpost", f"user={user}"),
            ("-g walpost", f"-g {group}"),
            ("supervisorctl", f"supervisorctl -c {self.etc}/supervisord.conf"),
            ("sudo ", ""),
        ]:
            text = text.replace(old, new)
        return text

    def follow(self, blocks: list[Block]) -> str:
        return self.reader.follow([Block(it.language, self.localize(it.text)) for it in blocks], is_localized=True)

    def try_migration(self, command: Block) -> bool:
        """Returns false after a lock timeout, after which the guide says to apply the migration again."""
        try:
            self.follow([command])
        except CommandFailed as failure:
            if "due to lock timeout" in failure.output:
                return False
            raise
        return True

    def start_supervisor(self, stack: ExitStack) -> None:
        programs = self.etc / "supervisor/conf.d"
        programs.mkdir(parents=True)
        (self.etc / "walpost").mkdir()
        relay = f"php {self.reader.directory}/artisan outbox:relay {self.reader.brokers} {self.topic.removesuffix('order')}"
        (programs / "outbox-relay.conf").write_text(f"[program:outbox-relay]\ncommand={relay}\nstopwaitsecs=60\n")
        # The path of a socket is limited to about 100 bytes.
        control = Path(f"/tmp/{self.reader.name}.sock")
        (self.etc / "supervisord.conf").write_text(SUPERVISOR.format(etc=self.etc, socket=control))
        self.start(stack, "supervisord", "-c", str(self.etc / "supervisord.conf"))
        wait_for("Supervisor", control.exists)

    def start(self, stack: ExitStack, *command: str) -> None:
        process = subprocess.Popen(command, cwd=self.reader.directory, env=self.reader.environment)
        stack.callback(process.wait, WAIT_SECONDS)
        stack.callback(process.terminate)

    def take_over(self, command: Block, stop: Block) -> str:
        """Runs the command on a terminal, stops the old relay when it asks for that, and confirms."""
        keyboard, terminal = pty.openpty()
        log = self.reader.directory / "take-over.log"
        with ExitStack() as stack, log.open("w") as output:
            stack.callback(os.close, keyboard)
            stack.callback(os.close, terminal)
            process = subprocess.Popen(
                command.text.split(), cwd=self.reader.directory, env=self.reader.environment, stdin=terminal, stdout=output
            )
            stack.callback(lambda: print(f"$ {command.text}{log.read_text()}"))
            stack.callback(process.kill)
            wait_for("the prompt", lambda: "Type yes" in log.read_text() or process.poll() is not None)
            self.follow([stop])
            os.write(keyboard, b"yes\n")
            assert process.wait(WAIT_SECONDS) == 0, "the takeover has failed"
        return log.read_text()

    def check_relay(self) -> None:
        self.wait_for_marks()
        status = self.status()
        assert (status["state"], status["warnings"]) == ("streaming", []), status

    def count(self, condition: str) -> int:
        return int(psql(self.admin_url, f"SELECT count(*) FROM outbox_messages WHERE {condition}"))

    def wait_for_marks(self) -> None:
        """Waits until new events are marked, and the team's alert has no earlier row to report."""
        last = int(psql(self.admin_url, "SELECT coalesce(max(id), 0) FROM outbox_messages"))
        wait_for("new marks", lambda: self.count(f"id > {last} AND published_at IS NOT NULL") >= EVENTS)
        wait_for("the marks of earlier rows", lambda: not self.count(f"id <= {last} AND published_at IS NULL"))

    def status(self) -> dict:
        return json.loads(self.follow([Block("sh", "walpost status -c walpost.toml --json\n")]))

    def check_ledger(self) -> None:
        command = ["kcat", "-C", "-q", "-e", "-J", "-b", self.reader.brokers, "-t", self.topic]
        writers, partitions, arrived = Counter(), defaultdict(set), defaultdict(list)
        for record in map(json.loads, subprocess.check_output(command, timeout=WAIT_SECONDS).splitlines()):
            headers = dict(zip(record["headers"][::2], record["headers"][1::2]))
            writer = headers.get("origin", "walpost" if "token" in headers else "old relay")
            writers[writer] += 1
            partitions[record["key"]].add(record["partition"])
            assert headers["event_type"].startswith("Order"), record
            if writer != "replay":
                arrived[record["key"]].append((headers["message_id"], json.loads(record["payload"])["step"]))
        ledger = defaultdict(list)
        for line in psql(self.admin_url, "SELECT order_id, message_id, step FROM ledger ORDER BY step").splitlines():
            order, message_id, step = line.split("|")
            ledger[order].append((message_id, int(step)))
        print(f"{sum(map(len, ledger.values()))} events in the ledger; records by writer: {dict(writers)}")
        wrong = [order for order in {*ledger, *arrived} if arrived[order] != ledger[order]]
        assert not wrong, f"events of these orders are lost, repeated, invented or reordered: {wrong}"
        assert all(len(it) == 1 for it in partitions.values()), f"a key has changed its partition: {partitions}"
        assert len(set.union(*partitions.values())) > 1, "the topic must have several partitions"
        assert set(writers) == {"old relay", "backfill", "walpost", "replay"}, writers


def check_summary(team: Team, output: str) -> None:
    lines = {line.split()[0]: line.split() for line in output.splitlines() if line.strip()}
    counts = dict(zip(lines["topic"], lines[team.topic]))
    assert counts["published"] != "0" and (counts["missing"], counts["duplicates"]) == ("0", "0"), output


def switch(reader: Reader, root: Path) -> None:
    """The directory of the reader must contain an empty Laravel application."""
    shutil.copytree(Path(__file__).parent / "polling", reader.directory, dirs_exist_ok=True)
    shutil.copy(root / "examples/producers/laravel/Outbox.php", reader.directory / "app")
    for migration in root.glob("examples/producers/laravel/*_table.php"):
        shutil.copy(migration, reader.directory / "database/migrations")
    page = root / "docs/guides/from-polling.md"
    steps = sections(page)
    team = Team(reader, os.environ["GUIDE_TOPIC"])
    team.follow([Block("sh", "php artisan migrate --force\n")])
    with ExitStack() as supervisor:
        team.start_supervisor(supervisor)
        with ExitStack() as load:
            for first in ["4700", "4710"]:
                team.start(load, "php", "artisan", "orders:change", first)
            team.wait_for_marks()
            team.follow(steps.pop("1. Create the relay's role"))
            shown = team.localize(page.read_text())
            init, migration = steps.pop("2. Write the settings and the migration")
            expect_shown(shown, 0, team.follow([init]))
            wait_for("the migration to get its lock", lambda: team.try_migration(migration))
            (take_over,) = steps.pop("3. Compare with the old relay")
            stop, run = steps.pop("4. Switch to walpost")
            expect_shown(shown, 1, team.take_over(take_over, stop))
            with reader.in_background(run):
                team.check_relay()
                check_summary(team, team.follow(steps.pop("5. Check that nothing is missing")))
            for title in ["Running walpost under Supervisor", "Sending an event again"]:
                team.follow(steps.pop(title))
                team.check_relay()
            team.follow(steps.pop("Going back"))
            team.wait_for_marks()
        wait_for("the last marks", lambda: not team.count("published_at IS NULL"))
    team.check_ledger()
    left = "SELECT pubname FROM pg_publication UNION SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
    assert not psql(team.admin_url, left), "walpost has left a slot or a publication"
    assert not steps, f"these sections were not run: {list(steps)}"
