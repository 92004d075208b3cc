"""The notifier sends each PE its notifications and tolerates unreachable PEs."""

import json
import socket

import pytest

from jobs.streams.regions.pe_notifier import AddressResolver, NotificationStore, Notifier
from rules.regions.events import Notification
from testbed.fakes.region_jobs import wait_for


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_pe_receives_all_its_notifications(family: socket.AddressFamily, host: str) -> None:
    if family == socket.AF_INET6 and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6 here")
    with socket.socket(family, socket.SOCK_DGRAM) as pe:
        pe.bind((host, 0))
        pe.settimeout(10.0)
        notifications = NotificationStore()
        notifications.put(0, (7,), Notification("triggerDrain", "seqId=1"))
        notifications.put(3, (7,), Notification("drained", "seqId=9"))
        notifier = Notifier(notifications, AddressResolver(host, pe.getsockname()[1], "j", "default"))
        notifier.start()
        notifier.notify([7, 8])  # PE 8 has no notifications
        assert json.loads(pe.recv(65536)) == {
            "0": {"type": "triggerDrain", "message": "seqId=1"},
            "3": {"type": "drained", "message": "seqId=9"},
        }
        notifier.close()
    assert (notifier.sent, notifier.failed) == (1, 0)


def test_unresolvable_pe_does_not_affect_others() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as pe:
        pe.bind(("127.0.0.2", 0))
        pe.settimeout(10.0)
        notifications = NotificationStore()
        notifications.put(0, (0, 1), Notification("drained", "seqId=9"))
        # PE 0 gets an invalid host name. PE 1 keeps its cached loopback address.
        addresses = AddressResolver("127.0.0.{low}", pe.getsockname()[1], "j", "default")
        addresses.resolve(1, 0.0)
        addresses._template = "-{pe}-.invalid"
        notifier = Notifier(notifications, addresses, clock=lambda: 0.0)
        notifier.start()
        notifier.notify([0, 1])
        assert json.loads(pe.recv(65536)) == {"0": {"type": "drained", "message": "seqId=9"}}
        wait_for(lambda: notifier.failed == 1)
        notifier.close()


def test_address_template_uses_pe_number() -> None:
    resolved = [AddressResolver("127.0.{high}.{low}", 9, "j", "n").resolve(pe, 0.0)[1][:2] for pe in (0, 1, 249, 250)]
    assert resolved == [("127.0.0.1", 9), ("127.0.0.2", 9), ("127.0.0.250", 9), ("127.0.1.1", 9)]
