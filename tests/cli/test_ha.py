"""What `incus-actors ha` prints, and its exit code."""

from __future__ import annotations

import pytest
from click.testing import CliRunner, Result

from incus_actors.cli import ha as command

WEB = {
    "name": "web",
    "project": "default",
    "member": "m1",
    "copies": [{"member": "m2", "state": "current", "age_s": 0.42, "problem": ""}],
    "loss_s": 0.42,
    "goes_to": "m2",
    "within_s": 3.28,
    "reason": "",
}
MAIL = {
    **WEB,
    "name": "mail",
    "project": "blue",
    "copies": [],
    "goes_to": "",
    "reason": 'Device "usb0" ties it to its member',
}


def run(monkeypatch: pytest.MonkeyPatch, answer: object, *arguments: str, says: str = "") -> Result:
    """Run a command whose every request gets this answer; `asked` has what was not only read."""

    def fetch(path: str, method: str = "GET", body: object = None, **_: object) -> object:
        asked.append(path if method == "GET" else f"{method} {path}{'' if body is None else f' {body}'}")
        return answer

    monkeypatch.setattr(command, "fetch", fetch)
    asked.clear()
    return CliRunner().invoke(command.ha, arguments, input=says, catch_exceptions=False)


asked: list[str] = []


def test_who_is_protected_and_what_keeps_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    out = run(monkeypatch, {"instances": [WEB, MAIL], "quorum": True}, "status").output
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in out.splitlines() if line.startswith("| ")]
    assert rows[1:] == [
        ["web", "m1", "m2 0.4 s", "starts on m2 after about 3.3 s, 0.4 s lost"],
        ["mail (blue)", "m1", "-", 'stays down: Device "usb0" ties it to its member'],
    ]
    assert "user.actors.ha=auto" in run(monkeypatch, {"instances": [], "quorum": True}, "status").output


def test_a_rehearsal_fails_when_something_would_stay_down(monkeypatch: pytest.MonkeyPatch) -> None:
    done = run(monkeypatch, {"instances": [WEB], "quorum": True}, "rehearse", "--kill", "m1", "--kill", "m3")
    assert (done.exit_code, done.output, asked) == (
        0,
        (
            "web: starts on m2 after about 3.3 s, 0.4 s lost\n"
            "If a server is only cut off, or only its daemon dies, up to 3.3 s more are missing: its instances run on until their"
            ' lease ends. That is kept there ("incus-actors ha lost").\n'
        ),
        ["/internal/ha?kill=m1%2Cm3"],
    )
    assert run(monkeypatch, {"instances": [WEB, MAIL], "quorum": True}, "rehearse", "--kill", "m1").exit_code == 1
    assert run(monkeypatch, {"instances": [WEB], "quorum": False}, "rehearse", "--kill", "m1").exit_code == 1


def test_what_has_not_asked_for_protection_stays_down(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = {
        "instances": [WEB],
        "unprotected": [{"name": "dns", "project": "default", "member": "m1"}],
        "quorum": True,
    }
    done = run(monkeypatch, answer, "rehearse", "--kill", "m1")
    assert (done.exit_code, done.output.splitlines()[1]) == (1, "dns: stays down: it is not protected")
    assert "user.actors.ha=auto" in done.output
    assert "stays down: it is not protected" in run(monkeypatch, answer, "status").output


def test_nothing_is_recovered_before_somebody_says_that_the_server_is_off(monkeypatch: pytest.MonkeyPatch) -> None:
    outlook = {"member": "m1", "silent_s": 75.2, "goes_to": "m2", "lost_s": 0.6}
    path = "/internal/ha/recover?name=db&project=default&to="
    refused = run(monkeypatch, outlook, "recover", "db", says="no\n")
    assert (
        "m1 has said nothing for 75 s. On m2 what it wrote in the 0.6 s before that, and since, is lost."
        in refused.output
    )
    assert (refused.exit_code, asked) == (1, [path])
    done = run(monkeypatch, outlook, "recover", "db", "--accept-loss", says="yes\n")
    assert (done.exit_code, asked) == (0, [path, f"POST {path}&accept-loss=true"])
    assert done.output.endswith("db is on m2 now\n")


LOST = {
    "id": 7,
    "name": "db.lost-20261218-1604",
    "pool": "near",
    "project": "default",
    "member": "m1",
    "instance": "db",
    "owner": "default",
    "since": "2026-12-18T16:04:07Z",
    "until": "2026-12-25T16:04:09Z",
}
PLACE = "/1.0/storage-pools/near/volumes/custom/db.lost-20261218-1604?project=default&target=m1"


def test_lost_volumes_are_listed_looked_into_and_kept_deleted_or_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    name = str(LOST["name"])
    shown = run(monkeypatch, [LOST], "lost").output.splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in shown if line.startswith("| ")]
    assert rows == [
        ["VOLUME", "INSTANCE", "ON", "WRITTEN AFTER", "KEPT UNTIL"],
        [name, "db", "m1", "2026-12-18 16:04", "2026-12-25 16:04"],
    ]
    run(monkeypatch, [LOST], "lost", "keep", name, "old-db")
    nothing = {"user.actors.lost_until": "", "user.actors.lost_from": "", "user.actors.lost_since": ""}
    assert asked[1:] == [f"PATCH {PLACE} {{'config': {nothing}}}", f"POST {PLACE} {{'name': 'old-db'}}"]
    run(monkeypatch, [LOST], "lost", "delete", name)
    assert asked[1:] == [f"DELETE {PLACE}"]
    unknown = run(monkeypatch, [LOST], "lost", "delete", "web")
    assert 'there is no lost volume "web"' in unknown.output
    several = run(monkeypatch, [LOST, {**LOST, "member": "m2"}], "lost", "keep", name)
    assert "m1, m2 have one: say --on" in several.output


def test_a_tenant_does_not_spoil_the_list_of_lost_volumes(monkeypatch: pytest.MonkeyPatch) -> None:
    his = {**LOST, "owner": "blue", "pool": "far", "instance": "[/red]\x1b[2J"}
    shown = run(monkeypatch, [LOST, his], "lost").output
    assert f"| {LOST['name']} (blue) | [/red]?[2J |" in shown
    assert (
        "blue, default have one: say --project" in run(monkeypatch, [LOST, his], "lost", "delete", LOST["name"]).output
    )
    run(monkeypatch, [LOST, his], "lost", "delete", LOST["name"], "--project", "default")
    assert asked[1:] == [f"DELETE {PLACE}"]


@pytest.mark.parametrize(("count", "cut"), [(999, False), (1000, True)])
def test_a_list_of_lost_files_says_that_it_is_cut(monkeypatch: pytest.MonkeyPatch, count: int, cut: bool) -> None:
    monkeypatch.setattr(command, "_volume", lambda *_: LOST)
    shown = run(monkeypatch, [{"path": "a\nb", "size": 1, "changed_s": 0}] * count, "lost", "files", "v").output
    assert shown.count(" a?b\n") == count
    assert shown.splitlines()[-1].startswith("The list is cut") == cut
