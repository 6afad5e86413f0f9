"""Invitations survive chats and restarts, and no error repeats them."""

import os
import random
import re
import traceback

import pytest

from topokit.errors import InputError
from topokit_trainer.elastic.connections.host_port import interfaces_for, split_address
from topokit_trainer.elastic.connections.invitation import Invitation, kept_invitation

pytestmark = pytest.mark.integration

INVITATION = Invitation(("oslo.example.org", 29510), bytes(range(100, 120)))
TEXT = INVITATION.text()


@pytest.mark.parametrize("host", ["oslo", "192.0.2.1", "2001:db8::1", "a" * 253])
def test_an_invitation_is_one_word_that_needs_no_quotes(host):
    invitation = Invitation((host, 443))
    assert re.fullmatch("topokit-[a-z2-7]+", invitation.text())
    assert Invitation.read(invitation.text()) == invitation
    assert invitation.secret != Invitation((host, 443)).secret
    assert repr(invitation) == f"Invitation(address=({host!r}, 443))"


@pytest.mark.parametrize(
    "text", [f" {TEXT}\r\n", f"`{TEXT[:30]}\n{TEXT[30:]}`", f"export TOPOKIT_INVITE='{TEXT}'", TEXT.upper()]
)
def test_an_invitation_survives_chats_and_editors(text, tmp_path):
    assert Invitation.read(text) == INVITATION
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (tmp_path / "topokit-invitation").write_text(text, encoding)
        assert Invitation.read(tmp_path / "topokit-invitation") == INVITATION


def damaged():
    generator = random.Random(0)
    yield from (TEXT[:end] for end in range(1, len(TEXT)))
    yield from (TEXT[start:] for start in range(1, len(TEXT)))
    for _ in range(100):
        place = generator.randrange(len(TEXT) - 1)  # the last digit has bits that mean nothing
        yield TEXT[:place] + generator.choice([c for c in "ab27=0/é\0" if c != TEXT[place]]) + TEXT[place + 1 :]


def test_a_damaged_invitation_is_refused_and_not_repeated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "invitation"
    for text in damaged():
        file.write_text(text, "utf-8")
        for given in (text, file):
            with pytest.raises(InputError, match="copy the whole line") as caught:
                Invitation.read(given)
            told = "".join(traceback.format_exception(caught.value))
            assert not any(TEXT[start : start + 8] in told for start in range(8, len(TEXT) - 8))


@pytest.mark.parametrize("default_port", [None, 0])
@pytest.mark.parametrize("text", [TEXT, f"{TEXT}:29510", f"TOPOKIT_INVITE={TEXT.upper()}"])
def test_an_invitation_in_the_place_of_an_address_is_not_repeated(text, default_port):
    with pytest.raises(InputError, match="belongs in TOPOKIT_INVITE") as caught:
        split_address(text, "--invite", default_port)
    assert TEXT[8:] not in str(caught.value).lower()


def test_a_host_may_be_named_after_topokit():
    assert split_address("topokit-server", "--invite", 1) == ("topokit-server", 1)
    with pytest.raises(InputError, match="is 'topokit-server'; expected HOST:PORT"):
        split_address("topokit-server", "--bind")


@pytest.mark.parametrize(("has_ipv6", "for_a_name"), [(True, "::"), (False, "0.0.0.0")])
def test_a_name_is_reachable_by_both_versions_of_ip(monkeypatch, has_ipv6, for_a_name):
    monkeypatch.setattr("socket.has_dualstack_ipv6", lambda: has_ipv6)
    hosts = ["oslo.example.org", "192.0.2.1", "2001:db8::1", "::1"]
    assert [interfaces_for(host) for host in hosts] == [for_a_name, "0.0.0.0", "::", "::1"]
    assert interfaces_for("127.0.0.1") == "127.0.0.1"


def test_the_secret_is_kept_for_its_owner_alone(tmp_path):
    file = tmp_path / "state" / "invitation"
    first = kept_invitation(file, ("oslo", 1), renew=False)
    umask = os.umask(0)
    try:
        first.save(file)
    finally:
        os.umask(umask)
    assert file.stat().st_mode & 0o777 == 0o600
    assert kept_invitation(file, ("bonn", 2), renew=False) == Invitation(("bonn", 2), first.secret)
    assert kept_invitation(file, ("oslo", 1), renew=True).secret != first.secret
    file.chmod(0o640)
    with pytest.raises(InputError, match="other users have access"):
        kept_invitation(file, ("oslo", 1), renew=False)


def test_a_file_of_another_kind_is_not_replaced(tmp_path):
    (tmp_path / "notes").write_text("notes")
    with pytest.raises(InputError, match="holds no complete invitation"):
        kept_invitation(tmp_path / "notes", ("oslo", 1), renew=True)
