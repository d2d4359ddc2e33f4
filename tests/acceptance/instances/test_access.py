"""Files, consoles, recorded output and metadata of instances on any member, with the stock client."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess

import pexpect
import pytest


@pytest.fixture
def folder(tmp_path):
    """A folder with all that a push got wrong for somebody: names, links, modes, owners."""
    script = r"""
mkdir -p 'src dir/sub'; cd 'src dir'; echo a >-dash; echo b >'ü ☃;x'; ln -s sub lnk; ln -s /nowhere dead
echo c >sub/.hidden; chmod 700 sub; printf '#!/bin/sh\n' >x.sh; chmod 750 x.sh; : >empty; cd ..
chown -R 1000:1000 'src dir'"""
    subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True)
    return tmp_path


def test_a_folder_goes_in_and_out_unchanged(incus, cluster, incus_on, folder) -> None:
    incus("launch", "tiny", "f1", "--target", "m2")
    source = folder / "src dir"
    incus("file", "push", "-q", "-r", "-p", str(source), "f1/srv/new/")
    listing = 'cd "/srv/new/src dir"; stat -c "%a %u %n" -- * sub/.hidden; for l in lnk dead; do readlink $l; done'
    assert incus("exec", "f1", "--", "sh", "-c", listing).splitlines() == [
        "644 1000 -dash",
        "777 0 dead",
        "644 1000 empty",
        "777 0 lnk",
        "700 1000 sub",
        "750 1000 x.sh",
        "644 1000 ü ☃;x",
        "644 1000 sub/.hidden",
        "sub",
        "/nowhere",
    ]
    out = folder / "out"
    out.mkdir()
    incus_on(cluster.members[2])("file", "pull", "-q", "-r", "f1/srv/new/src dir", str(out))
    subprocess.run(["diff", "-r", "--no-dereference", str(source), str(out / "src dir")], check=True)
    big = folder / "big"
    with big.open("wb") as file:
        file.truncate(300 << 20)
    incus("file", "push", "-q", str(big), "f1/root/big", timeout=120)
    assert incus("exec", "f1", "--", "stat", "-c", "%s", "/root/big") == "314572800\n"
    incus("file", "push", "-q", "-", "f1/tmp/i", "--uid", "7", "--mode", "0640", input="hi\n")
    assert incus("exec", "f1", "--", "stat", "-c", "%a %u", "/tmp/i") == "640 7\n"
    assert incus("file", "pull", "-q", "f1/tmp/i", "-") == "hi\n"
    assert incus.fails("file", "push", str(source / "x.sh"), "f1/nodir/x") == "Error: file does not exist"
    incus("exec", "f1", "--", "ln", "-s", "/../../../etc/shadow", "/root/esc")
    assert incus.fails("file", "pull", "-q", "f1/root/esc", "-") == "Error: file does not exist"
    assert incus("file", "pull", "-q", "f1/proc/version", "-").startswith("Linux")
    incus("stop", "f1", "--force")
    incus("file", "push", "-q", str(source / "x.sh"), "f1/root/off")
    assert incus("file", "pull", "-q", "f1/root/off", "-") == "#!/bin/sh\n"


@pytest.mark.parametrize("place", ["m1", "m3"])
def test_single_files_are_made_edited_and_deleted(incus, place) -> None:
    incus("launch", "tiny", "f2", "--target", place)
    incus("file", "create", "f2/root/new")
    incus("file", "create", "--type=directory", "f2/root/d")
    incus("file", "create", "--type=symlink", "f2/root/l", "new")
    incus("file", "edit", "f2/root/new", input="edited\n")
    assert incus("exec", "f2", "--", "cat", "/root/l") == "edited\n"
    assert "recursive" in incus.fails("file", "pull", "f2/root", "/tmp/")
    incus("file", "delete", "f2/root/new", "f2/root/d")
    assert incus.fails("file", "delete", "f2/root/new") == "Error: file does not exist"
    assert "not empty" in incus.fails("file", "delete", "f2/etc")
    assert incus.fails("file", "pull", "nope/etc/x", "-") == "Error: Instance not found"


def detach(console) -> None:
    """Press ctrl+a, then q: the stock client overlooks the two if it reads them at once."""
    console.delaybeforesend = 0.5
    console.send("\x01")
    console.send("q")
    console.expect(pexpect.EOF)
    console.close()
    assert console.exitstatus == 0


@pytest.mark.parametrize("place", ["m1", "m2"])
def test_a_console_is_attached_detached_and_taken_over(incus, place) -> None:
    incus("launch", "tiny", "con", "--target", place)
    first = pexpect.spawn("incus", ["console", "con"], env=incus.environment, timeout=60)
    first.expect("To detach from the console")
    incus("exec", "con", "--", "sh", "-c", "echo shown there >/dev/console")
    first.expect("shown there")
    second = pexpect.spawn("incus", ["console", "con"], env=incus.environment, timeout=60)
    second.expect("This console is already connected. Force is required to take it over.")
    second.expect(pexpect.EOF)
    detach(first)
    again = pexpect.spawn("incus", ["console", "con"], env=incus.environment, timeout=60)
    again.expect("To detach from the console")
    incus("exec", "con", "--", "sh", "-c", "echo once more >/dev/console")
    again.expect("once more")
    detach(again)
    for _ in range(2):
        log = incus("console", "con", "--show-log")
        assert "shown there" in log
        assert "once more" in log


def test_recorded_output_metadata_and_templates(incus, cluster, incus_on) -> None:
    incus("launch", "tiny", "rec", "--target", "m3")
    request = {"command": ["sh", "-c", "echo recorded; exit 4"], "record-output": True}
    done = json.loads(incus("query", "-X", "POST", "--wait", "-d", json.dumps(request), "/1.0/instances/rec/exec"))
    assert done["metadata"]["return"] == 4
    other = incus_on(cluster.members[1])
    assert other("query", "--raw", done["metadata"]["output"]["1"]) == "recorded\n"
    shown = incus("config", "metadata", "show", "rec")
    assert "architecture: x86_64" in shown
    incus("config", "metadata", "edit", "rec", input=shown.replace("\nproperties:", "\nproperties:\n  colour: red"))
    assert "colour: red" in other("config", "metadata", "show", "rec")
    incus("config", "template", "create", "rec", "my.tpl")
    incus("config", "template", "edit", "rec", "my.tpl", input="{{ container.name }}\n")
    assert other("config", "template", "show", "rec", "my.tpl") == "{{ container.name }}\n"
    assert "my.tpl" in incus("config", "template", "list", "rec")
    incus("config", "template", "delete", "rec", "my.tpl")
    assert "my.tpl" not in incus("config", "template", "list", "rec")
    assert "Log:" in incus("info", "--show-log", "rec")


@pytest.mark.may_skip
def test_a_file_manager_sees_the_instance(incus, tmp_path) -> None:
    """`incus file mount` gives any SFTP client the instance's files."""
    if shutil.which("sftp") is None:
        pytest.skip("needs openssh-client")
    incus("launch", "tiny", "fm", "--target", "m2")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    mount = pexpect.spawn(
        "incus",
        ["file", "mount", "fm", "--listen", f"127.0.0.1:{port}", "--no-auth"],
        env=incus.environment,
        timeout=60,
    )
    mount.expect("listening on")
    (tmp_path / "file").write_text("through a file manager\n")
    orders = f"put {tmp_path}/file /root/f\nrename /root/f /root/g\nln -s g /root/l\nget /root/l {tmp_path}/back\n"
    trusting = ("-o", "StrictHostKeyChecking=no", "-o", f"UserKnownHostsFile={tmp_path}/known")
    client = ["sftp", "-P", port, *trusting, "-b", "-", "incus@127.0.0.1"]
    subprocess.run(client, input=orders, text=True, check=True, capture_output=True, timeout=60)
    assert (tmp_path / "back").read_text() == "through a file manager\n"
    assert incus("exec", "fm", "--", "readlink", "/root/l") == "g\n"
    mount.close(force=True)
