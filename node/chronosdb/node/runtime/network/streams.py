"""Byte streams for the node's connections, and their TCP implementation.

Event loop iterations and system calls dominate the cost of a request, so these streams save on
both. They send and receive without resuming a task. They also call recv only once the socket is
readable, whereas trio's streams first try a recv that usually finds no data.
"""

import errno
import ipaddress
import socket
import struct
import sys
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from operator import call
from typing import TypeAlias, final, override

import trio

from chronosdb.node.runtime.loop.poller import Defer, Poller, current_poller
from chronosdb.node.runtime.resources import open_files

_READ_BYTES = 64 * 1024
#: tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv in Linux's `struct tcp_info`.
_TCP_INFO = struct.Struct("=2xBB52xI")
#: tcpi_bytes_acked and tcpi_bytes_received in the same.
_TCP_BYTES = struct.Struct("=120xQQ")
_TCP_INFO_OPTION: int | None = getattr(socket, "TCP_INFO", None)
_RECENT_ACK_MS = 500
_ACCEPT_BATCH = 128
_MORE_FOLLOWS: int = getattr(socket, "MSG_MORE", 0)
#: tcpi_state of a connection that neither side has closed.
_ESTABLISHED = b"\x01"
_UNSENT_BYTES = 16 * 1024
#: A Python that was built with old headers, such as conda-forge's, lacks the name of this option.
_NOTSENT_LOWAT = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
#: Linux joins no later data to a write with this flag.
_END_OF_BURST: int = getattr(socket, "MSG_EOR", 0) if sys.platform == "linux" else 0
_BURST_BYTES = 16 * 1024
#: With its headers, a packet of this much data fits the smallest MTU that IPv6 allows.
_PACKET_BYTES = 1200
#: The errors of accept(2) that concern the listener, and not one connection.
_LISTENER_ERRORS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EBADF, errno.EINVAL}
)

#: Handles received data, which is valid only during the call, and returns whether it wants more.
Receiver: TypeAlias = Callable[[bytes | bytearray | memoryview], bool]
#: Opens a connection, or raises OSError.
Dial: TypeAlias = Callable[[], Awaitable[trio.abc.HalfCloseableStream]]


class Stream(trio.abc.HalfCloseableStream):
    """A connection that can also send without blocking, and receive through a callback."""

    #: Opens another connection to the same IP address, without a lookup; None if it cannot.
    redial: Dial | None = None

    def send_now(self, data: bytes | memoryview) -> int:
        """Send as much of `data` as possible without blocking; return the number of bytes sent.

        Never raises: errors surface when `send_all` sends the rest, which must be the next data
        sent. Must not be called while `send_all` is running.
        """
        del data
        return 0

    async def receive_while(self, receiver: Receiver, defer: Defer = call) -> bool:
        """Pass received data to `receiver` until it returns False. Return False if the stream ends.

        The receiver's exceptions are raised here. A stream may call the receiver from the poller
        instead of from this task. When the receiver is done, such a stream lets `defer` decide when
        this task resumes.
        """
        del defer
        while data := await self.receive_some(4 * _READ_BYTES):
            if not receiver(data):
                return True
        return False

    def start_receiving(self, receiver: Receiver) -> None:
        """Pass received data to `receiver` in the background, until it returns False.

        The receiver gets empty data if the stream ends or breaks, and must not raise. It may be
        called before this returns, or outside of any task.
        """

        async def receive() -> None:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                if await self.receive_while(receiver):
                    return
            receiver(b"")

        trio.lowlevel.spawn_system_task(receive)

    def has_input(self) -> bool:
        """Return whether data or the end of the stream has arrived, and waits to be received."""
        return False

    def has_remote_closed(self) -> bool:
        """Return whether the other side is known to have closed, even behind unread data."""
        return False

    def uses_reserved_descriptor(self) -> bool:
        """Return whether this connection took a file descriptor that is reserved for data files."""
        return False

    def remote_host(self) -> str:
        """Return the IP address of the other side, or "" if it is unknown."""
        return ""

    def host_answers(self) -> bool | None:
        """Return whether the other side's kernel acknowledges what is sent, or None if unknown.

        This tells a stalled process, whose kernel still answers, from a host that is down.
        """
        return None

    def transferred_bytes(self) -> int:
        """Return the bytes that have arrived at either side's kernel, or 0 if that is unknown.

        This shows the progress of a slow reader, for which one write can wait for many seconds.
        """
        return 0

    def certificate_name(self) -> str | None:
        """Return the name in the client's verified TLS certificate, once data has been read."""
        return None

    def relayed_by(self) -> str:
        """Return the node that relays this client's connection, or "" if it is direct."""
        return ""

    def has_lost_relay(self) -> bool:
        """Return whether a connection that has ended was ended by its relay, and not by the client."""
        return False

    def discard_unsent_on_close(self) -> None:
        """Make `aclose` drop the data that the other side has not received."""

    def limit_bursts(self) -> None:
        """Pass the network smaller bursts than the usual 64 KiB, at the cost of more system calls.

        A traffic shaper drops a whole burst that is larger than its queue, and TCP then crawls.
        """

    def limit_packets(self) -> None:
        """Send only packets that pass a path with a wrong MTU, with a system call for each."""


class RelayStream(Stream):
    """A connection to another node, which serves it as a client's."""

    @abstractmethod
    async def describe(self, client: Stream) -> None:
        """Tell that node who the client is and whether its host answers, unless a write waits."""

    @abstractmethod
    def is_linked(self) -> bool:
        """Return whether that node still answers this node's pings."""


@final
class TcpStream(Stream):
    """A connected socket; one task may send, and one receive."""

    def __init__(self, connected: trio.SocketStream | socket.socket, host: str = "") -> None:
        """Take ownership of a socket, or of a stream's. `host` is the other side's, if known."""
        self._socket = (
            connected if isinstance(connected, socket.socket) else _detach(connected.socket)
        )
        self._socket.setblocking(False)
        self._host = host
        self._poller: Poller | None = None
        #: Whether trio may be waiting for the socket. Telling it of a close is costly.
        self._is_known_to_trio = False
        #: The most that one system call sends, or 0 for no limit.
        self._burst_bytes = 0

    @property
    def raw_socket(self) -> socket.socket:
        """The socket, for passing it to another process."""
        self._is_known_to_trio = True
        return self._socket

    @override
    def send_now(self, data: bytes | memoryview) -> int:
        try:
            return self._send_bursts(data) if self._burst_bytes else self._socket.send(data)
        except OSError:
            return 0

    def _send_bursts(self, data: bytes | memoryview) -> int:
        """Send until the socket is full, and return the bytes sent. Raise if there are none."""
        step = self._burst_bytes
        sent = self._socket.send(data[:step], _END_OF_BURST)
        if sent < len(data):
            with suppress(OSError):  # The next call raises it.
                while sent < len(data):
                    sent += self._socket.send(data[sent : sent + step], _END_OF_BURST)
        return sent

    def close_with(self, data: bytes, unread_bytes: int) -> None:
        """Close the connection, and try to send a few last bytes in the same packet."""
        try:
            self._socket.recv(unread_bytes)  # Unread data would reset the connection.
            self._socket.send(data, _MORE_FOLLOWS)
        except OSError:
            pass  # The other side has gone.
        self.close()

    def receive_now(self, size: int, *, peek: bool = False) -> bytes:
        """Return up to `size` bytes that have arrived, or b"". With `peek`, leave them to be read."""
        try:
            return self._socket.recv(size, socket.MSG_PEEK if peek else 0)
        except OSError:
            return b""

    @override
    def has_input(self) -> bool:
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    @override
    def has_remote_closed(self) -> bool:
        if _TCP_INFO_OPTION is None:
            return False
        try:
            return self._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO_OPTION, 1) != _ESTABLISHED
        except OSError:
            return True

    @override
    def uses_reserved_descriptor(self, *, monitoring: bool = False) -> bool:
        return open_files.is_reserved(self._socket.fileno(), monitoring=monitoring)

    @override
    def remote_host(self) -> str:
        try:
            return self._host or str(self._socket.getpeername()[0])
        except OSError:
            return ""

    @override
    def discard_unsent_on_close(self) -> None:
        with suppress(OSError):  # It is closed already.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    @override
    def limit_bursts(self) -> None:
        self._burst_bytes = _BURST_BYTES

    @override
    def limit_packets(self) -> None:
        self._burst_bytes = _PACKET_BYTES

    @override
    def host_answers(self) -> bool | None:
        if _TCP_INFO_OPTION is None:
            return None
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO_OPTION, _TCP_INFO.size)
            retransmits, probes, last_ack_ms = _TCP_INFO.unpack(info)
        except OSError, struct.error:
            return None
        # The host is up if it has just acknowledged something, or if nothing is being sent again.
        # A receiver whose buffer is full gets probes instead of data, and one may be in flight.
        return bool((not retransmits and probes < 2) or last_ack_ms < _RECENT_ACK_MS)

    @override
    def transferred_bytes(self) -> int:
        if _TCP_INFO_OPTION is None:
            return 0
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO_OPTION, _TCP_BYTES.size)
            return sum(_TCP_BYTES.unpack(info))
        except OSError, struct.error:
            return 0

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        rest = memoryview(data)
        try:
            while rest:
                try:
                    if self._burst_bytes:
                        rest = rest[self._send_bursts(rest) :]
                    else:
                        rest = rest[self._socket.send(rest) :]
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._fd_for_trio())
        except OSError as error:
            raise self._broken(error) from error
        await trio.lowlevel.checkpoint()

    @override
    async def wait_send_all_might_not_block(self) -> None:
        try:
            await trio.lowlevel.wait_writable(self._fd_for_trio())
        except OSError as error:
            raise self._broken(error) from error

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        try:
            while True:
                await trio.lowlevel.wait_readable(self._fd_for_trio())
                try:
                    return self._socket.recv(max_bytes or _READ_BYTES)
                except BlockingIOError:
                    continue  # Spurious wakeup.
        except OSError as error:
            raise self._broken(error) from error

    @override
    async def receive_while(self, receiver: Receiver, defer: Defer = call) -> bool:
        self._poller = poller = self._poller or current_poller()
        buffer = poller.buffer
        count = 0

        def on_readable() -> bool:
            nonlocal count
            try:
                count = self._socket.recv_into(buffer)
            except BlockingIOError:
                return True  # Spurious wakeup.
            except OSError as error:
                raise self._broken(error) from error
            return count > 0 and receiver(buffer[:count])

        await poller.watch(self._open_fd(), on_readable, defer)
        return count > 0

    @override
    def start_receiving(self, receiver: Receiver) -> None:
        self._poller = poller = self._poller or current_poller()
        buffer = poller.buffer

        def on_readable() -> bool:
            try:
                count = self._socket.recv_into(buffer)
            except BlockingIOError:
                return True  # Spurious wakeup.
            except OSError:
                count = 0
            return receiver(buffer[:count]) and count > 0

        if on_readable():
            poller.start(self._open_fd(), on_readable)

    @override
    async def send_eof(self) -> None:
        await trio.lowlevel.checkpoint()
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError as error:
            raise self._broken(error) from error

    @override
    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close the connection without a checkpoint."""
        if self._socket.fileno() != -1:
            if self._poller is not None:
                self._poller.forget(self._socket.fileno())
            if self._is_known_to_trio:
                trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    def _fd_for_trio(self) -> int:
        self._is_known_to_trio = True
        return self._open_fd()

    def _open_fd(self) -> int:
        """Return the socket's descriptor, or raise ClosedResourceError if the socket is closed.

        A closed socket's descriptor is -1. If we waited for that, trio would never drop the waiter.
        """
        if (fd := self._socket.fileno()) == -1:
            raise trio.ClosedResourceError("the connection was closed locally")
        return fd

    def _broken(self, error: Exception) -> trio.BrokenResourceError | trio.ClosedResourceError:
        if self._socket.fileno() == -1:
            return trio.ClosedResourceError("the connection was closed locally")
        return trio.BrokenResourceError(f"the connection is broken: {error}")


class StreamListener(trio.abc.Listener[TcpStream]):
    """A source of connections that can close without breaking one."""

    @abstractmethod
    def close_after_waiting(self) -> list[TcpStream]:
        """Close, and return the connections that were waiting to be accepted."""


@final
class TcpListener(StreamListener):
    """A listening socket.

    Trio accepts one connection in each pass of its scheduler. This takes those that wait together,
    so that their requests share a commit, and no queue forms in the kernel, where a probe would wait
    behind callers that have given up.
    """

    def __init__(self, listener: trio.SocketListener) -> None:
        #: The bound address, as HOST:PORT.
        self.address = _address_of(listener)
        self._socket = _detach(listener.socket)
        self._socket.setblocking(False)
        # Connections inherit these options, which are those of trio's streams.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if _NOTSENT_LOWAT is not None:
            with suppress(OSError):
                self._socket.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, _UNSENT_BYTES)
        #: How many connections may still be accepted before other tasks run.
        self._left = 0

    @override
    async def accept(self) -> TcpStream:
        while True:
            if not self._left:
                await trio.lowlevel.wait_readable(self._socket)
                self._left = _ACCEPT_BATCH
            self._left -= 1
            try:
                connected, address = self._socket.accept()
                return TcpStream(connected, address[0])
            except OSError as error:
                self._left = 0
                # Any other error means that no connection waits, or that one has already failed.
                if error.errno in _LISTENER_ERRORS:
                    raise

    @override
    def close_after_waiting(self) -> list[TcpStream]:
        waiting = []
        with suppress(OSError):  # No more are waiting.
            while True:
                connected, address = self._socket.accept()
                waiting.append(TcpStream(connected, address[0]))
        self._close()
        return waiting

    @override
    async def aclose(self) -> None:
        self._close()
        await trio.lowlevel.checkpoint()

    def _close(self) -> None:
        if self._socket.fileno() != -1:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()


def _detach(taken: trio.socket.SocketType) -> socket.socket:
    return socket.socket(taken.family, taken.type, taken.proto, taken.detach())


def _address_of(listener: trio.SocketListener) -> str:
    host, port = listener.socket.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def open_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """Listen on every address of `host`. Unlike in trio, the host `::` also accepts IPv4.

    Raises:
        OSError: the address cannot be bound.
    """
    if not _is_ipv6_wildcard(host) or not socket.has_dualstack_ipv6():
        return await trio.open_tcp_listeners(port, host=host)
    listening = socket.create_server(
        (host, port), family=socket.AF_INET6, backlog=socket.SOMAXCONN, dualstack_ipv6=True
    )
    return [trio.SocketListener(trio.socket.from_stdlib_socket(listening))]


def _is_ipv6_wildcard(host: str) -> bool:
    try:
        return ipaddress.IPv6Address(host).is_unspecified
    except ValueError:
        return False


def send_local_datagram(path: str, data: bytes) -> None:
    """Send a datagram to a Unix socket without blocking; raise OSError on failure."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(data, socket.MSG_DONTWAIT, path)
