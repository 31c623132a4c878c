"""Does what the reader of a Markdown document does: it runs the shell blocks, and saves the other blocks as files.

The first line of a file's block is a comment with its path, which "Append to" may precede. Text blocks are ignored.
"""

import os
import re
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import NamedTuple
from urllib.parse import urlsplit

# A command may have to download packages.
COMMAND_SECONDS = 600
WAIT_SECONDS = 60


class Block(NamedTuple):
    language: str
    text: str


def sections(document: Path) -> dict[str, list[Block]]:
    """Returns the code blocks under each heading that has any."""
    found: dict[str, list[Block]] = {}
    title = ""
    for heading, language, text in re.findall(r"(?ms)^#+ ([^\n]+)|^```(\w+)\n(.*?)^```", document.read_text()):
        if heading:
            title = heading
        elif language != "text":
            found.setdefault(title, []).append(Block(language, text))
    return found


class CommandFailed(AssertionError):
    def __init__(self, message: str, output: str) -> None:
        super().__init__(message)
        self.output = output


class Reader:
    """A terminal whose directory and variables persist from one block to the next."""

    def __init__(self, home: Path, walpost: Path, server: str, brokers: str, cleanup: ExitStack) -> None:
        self.server, self.brokers, self.cleanup = server, brokers, cleanup
        self.name = f"guide_{secrets.token_hex(4)}"
        self.topic = f"{self.name}.order"
        # The command that the caller has carried out in another way.
        self.omitted = ""
        self.directory = home / "project"
        self.directory.mkdir()
        (home / "walpost").symlink_to(walpost)
        settings = ("WALPOST_", "KAFKA_", "DATABASE_", "DB_", "OTEL_")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(settings)} | {
            "PATH": f"{home}:{os.environ['PATH']}",
            "TMPDIR": str(home),
            "WALPOST_SLOT": self.name,
            "WALPOST_TOPIC": self.name + ".{aggregate_type}",
            "WALPOST_HTTP": "off",
            "WALPOST_LOG_FORMAT": "pretty",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def follow(self, blocks: list[Block], is_localized: bool = False) -> str:
        """Returns everything that the commands have printed."""
        output = ""
        for block in blocks:
            if block.language == "sh":
                output += self._run(block.text if is_localized else self._localize(block.text))
            else:
                self._save(block.text)
        return output

    @contextmanager
    def in_background(self, block: Block) -> Iterator[None]:
        """Runs a relay as in a second terminal, and stops it afterwards."""
        print(f"$ {block.text}", end="")
        with self._shell(f"exec {self._localize(block.text)}") as (relay, _):
            yield
            assert relay.poll() is None, "the relay has exited by itself"
            relay.terminate()
            assert relay.wait(WAIT_SECONDS) == 0, "the relay did not stop cleanly"

    def message_id(self) -> str:
        """Returns the id of the only event in the outbox."""
        ids = psql(self.environment["DATABASE_URL"], "SELECT message_id FROM outbox_messages").split()
        assert len(ids) == 1, f"expected one row in the outbox, but found {ids}"
        return ids[0]

    def records(self) -> str:
        """Returns one line for each record in Kafka, or nothing while the topic does not exist."""
        command = ["kcat", "-C", "-q", "-e", "-b", self.brokers, "-t", self.topic, "-f", "%k %h %s\n"]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS).stdout

    def wait_for_event(self) -> None:
        message_id = self.message_id()
        wait_for(f"the event {message_id} in Kafka", lambda: message_id in self.records())

    def create_database(self) -> str:
        """Returns the connection string of a new database."""
        name = f"{self.name}_{secrets.token_hex(4)}"
        psql(self.server, f"CREATE DATABASE {name}")
        self.cleanup.callback(self._drop_database, name)
        return urlsplit(self.server)._replace(path=f"/{name}").geturl()

    def _drop_database(self, name: str) -> None:
        # Postgres drops the slots with their database, but only if they are inactive.
        active = f"SELECT 1 FROM pg_replication_slots WHERE active AND database = '{name}'"
        wait_for(f"the release of the slots of {name}", lambda: not psql(self.server, active))
        psql(self.server, f"DROP DATABASE {name} WITH (FORCE)")

    def _localize(self, commands: str) -> str:
        commands = re.sub(r"[\w.]+:9092\b", self.brokers, commands.replace(self.omitted, ""))
        relay = f"{self.name}_relay"
        if "postgres://relay:" in commands:
            psql(self.server, f"CREATE ROLE {relay} LOGIN REPLICATION")
            self.cleanup.callback(psql, self.server, f"DROP ROLE {relay}")
        commands = commands.replace("--grants relay", f"--grants {relay}")
        if "postgres://" in commands:
            url = self.create_database()
            commands = re.sub(r"postgres://(relay:)?\S+", lambda found: f"'{as_role(url, relay) if found[1] else url}'", commands)
        return commands.replace("WALPOST_SLOT=", f"WALPOST_SLOT={self.name}_").replace("outbox.event.order", self.topic)

    def _save(self, text: str) -> None:
        header = re.match(r"(?:<\?php )?(?://|#) (Append to )?(\S+)\n", text)
        assert header, f"this block does not name its file:\n{text}"
        path = self.directory / header[2]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(path.read_text() + text if header[1] else text)

    def _run(self, commands: str) -> str:
        print(*(f"$ {line}" for line in commands.splitlines()), sep="\n")
        with NamedTemporaryFile("r") as variables, self._shell(f"{commands}env -0 >'{variables.name}'") as (shell, log):
            if shell.wait(COMMAND_SECONDS) != 0:
                raise CommandFailed(f"a command exited with code {shell.returncode}:\n{commands}", log.read_text())
            self.environment = dict(entry.split("=", 1) for entry in variables.read().split("\0") if entry)
            self.directory = Path(self.environment["PWD"])
            return log.read_text()

    @contextmanager
    def _shell(self, script: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
        """Yields a shell and its log. Afterwards, it kills whatever the shell has left running, and prints the log."""
        with NamedTemporaryFile() as log:
            shell = subprocess.Popen(
                ["bash", "-eo", "pipefail", "-c", script],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            try:
                yield shell, Path(log.name)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
                shell.wait()
                print(Path(log.name).read_text(), flush=True)


def as_role(database: str, role: str) -> str:
    url = urlsplit(database)
    return url._replace(netloc=f"{role}@{url.netloc.rpartition('@')[2]}").geturl()


def expect(text: str, output: str) -> None:
    assert text in output, f"expected {text!r} in:\n{output}"


def expect_shown(page: str, number: int, output: str) -> None:
    """The output must have each line of a page's text block, apart from its numbers and its alignment."""
    masked = lambda text: re.sub(r"\d[\d,.]*", "N", " ".join(text.split()))
    for line in re.findall(r"(?ms)^```text\n(.*?)^```", page)[number].splitlines():
        expect(masked(line), masked(output))


def wait_for(what: str, is_reached: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_reached():
        assert time.monotonic() < deadline, f"waited {WAIT_SECONDS} seconds for {what}"
        time.sleep(0.2)


def psql(url: str, statement: str) -> str:
    return subprocess.check_output(["psql", "-XAtq", "-c", statement, url], text=True, timeout=WAIT_SECONDS).strip()
