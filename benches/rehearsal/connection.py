"""A pipelining Redis client that returns every failure as a reply."""

import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import BinaryIO, TypeAlias

TIMEOUT_SECONDS = 30


@dataclass(frozen=True)
class Failure:
    """An error reply, whose kind is its prefix, or a network error: `unreachable`, `disconnected` or `timeout`."""

    kind: str
    message: str

    def may_have_applied(self) -> bool:
        return self.kind in ("UNCERTAIN", "disconnected", "timeout")


Command: TypeAlias = Sequence[str | bytes | int]
Reply: TypeAlias = "bytes | int | list[Reply] | Failure | None"


def encode(commands: Sequence[Command]) -> bytes:
    parts: list[bytes] = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        for argument in command:
            data = argument if isinstance(argument, bytes) else str(argument).encode()
            parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
    return b"".join(parts)


def read_reply(stream: BinaryIO) -> Reply:
    line = stream.readline()
    if not line.endswith(b"\r\n"):
        raise ConnectionError("the node closed the connection")
    marker = line[:1]
    content = line[1:-2]
    if marker in b"$*" and content == b"-1":
        return None
    if marker == b"$":
        length = int(content) + 2
        data = stream.read(length)
        if len(data) < length:
            raise ConnectionError("the node closed the connection within a reply")
        return data[:-2]
    if marker == b"+":
        return content
    if marker == b":":
        return int(content)
    if marker == b"*":
        return [read_reply(stream) for _ in range(int(content))]
    if marker == b"-":
        kind, _, message = content.decode(errors="replace").partition(" ")
        return Failure(kind, message)
    raise ConnectionError(f"invalid reply: {line[:40]!r}")


class Connection:
    """A connection to one database of a local node. It is opened on first use, and again after a network error."""

    def __init__(self, port: int, database: int) -> None:
        self.port = port
        self.database = database
        self.socket: socket.socket | None = None
        self.stream: BinaryIO | None = None

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        """Returns one reply for each command. No command is retried."""
        if self.socket is None or self.stream is None:
            try:
                self.socket = socket.create_connection(("127.0.0.1", self.port), TIMEOUT_SECONDS)
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.stream = self.socket.makefile("rb")
                self.socket.sendall(encode([("SELECT", self.database)]))
                selected = read_reply(self.stream)
                if selected != b"OK":
                    raise ConnectionError(f"SELECT failed: {selected!r}")
            except OSError as error:
                self.close()
                return [Failure("unreachable", str(error))] * len(commands)

        replies: list[Reply] = []
        try:
            self.socket.sendall(encode(commands))
            while len(replies) < len(commands):
                replies.append(read_reply(self.stream))
        except OSError as error:
            self.close()
            kind = "timeout" if isinstance(error, TimeoutError) else "disconnected"
            replies.extend([Failure(kind, str(error))] * (len(commands) - len(replies)))
        return replies

    def close(self) -> None:
        if self.stream is not None:
            self.stream.close()
        if self.socket is not None:
            self.socket.close()
        self.stream = None
        self.socket = None
