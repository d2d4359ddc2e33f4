"""What is opened is what was looked at."""

from __future__ import annotations

import os
import stat

import pytest

from incus_actors.drivers.helpers.sftp_server import open_plain


def test_what_takes_the_place_of_a_file_is_not_opened(tmp_path, monkeypatch):
    file, node, kind_of = tmp_path / "file", tmp_path / "node", stat.S_IFMT
    file.write_text("plain")
    os.mknod(node, stat.S_IFSOCK)  # as a device without a driver, it fails when it is opened

    def exchange(mode):
        monkeypatch.undo()
        node.replace(file)
        return kind_of(mode)

    monkeypatch.setattr(stat, "S_IFMT", exchange)
    with os.fdopen(open_plain(bytes(file), os.O_RDONLY)) as opened:
        assert opened.read() == "plain"
    with pytest.raises(OSError, match="neither a file"):
        open_plain(bytes(file), os.O_RDONLY)


def test_a_file_is_made_where_links_lead(tmp_path):
    (tmp_path / "a").symlink_to("b")
    (tmp_path / "b").symlink_to(tmp_path / "c")
    for _ in range(2):
        with pytest.raises(FileExistsError):
            open_plain(bytes(tmp_path / "a"), os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        os.close(open_plain(bytes(tmp_path / "a"), os.O_WRONLY | os.O_CREAT))
        assert (tmp_path / "c").is_file()
