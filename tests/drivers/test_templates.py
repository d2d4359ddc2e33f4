from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.instance_directories import rename_directories
from incus_actors.drivers.template_language import UnsupportedTemplateError
from incus_actors.drivers.templates import MARKER, apply_pending, mark, write_inside

METADATA = """\
architecture: x86_64
templates:
  /etc/hostname: {when: [create, rename], template: hostname.tpl}
  /etc/motd: {when: [start], template: motd.tpl}
  /etc/once: {when: [create], template: motd.tpl, create_only: true}
  /etc/fancy: {when: [create], template: fancy.tpl}
"""
OWNER = (os.geteuid(), os.getegid())


@pytest.fixture
def spec(tmp_path: Path) -> InstanceSpec:
    volume = tmp_path / "volume"
    (volume / "rootfs/etc").mkdir(parents=True)
    (volume / "templates").mkdir()
    (volume / "metadata.yaml").write_text(METADATA)
    (volume / "templates/hostname.tpl").write_text("{{ container.name }}\n")
    (volume / "templates/motd.tpl").write_text("welcome to {{instance.name}} ({{ trigger }})\n")
    (volume / "templates/fancy.tpl").write_text('{% include "motd.tpl" %}\n')
    return InstanceSpec("c1", "default", tmp_path / "i", volume, tmp_path / "l")


async def test_triggers(spec: InstanceSpec) -> None:
    etc = spec.rootfs / "etc"
    mark(spec.volume_dir, "create")
    (etc / "once").write_text("kept\n")
    skipped = await apply_pending(spec, OWNER)
    assert (etc / "hostname").read_text() == "c1\n"
    assert (etc / "motd").read_text() == "welcome to c1 (start)\n"
    assert (etc / "once").read_text() == "kept\n"
    assert [line.partition(":")[0] for line in skipped] == ["template of /etc/fancy left out"]
    assert not (spec.volume_dir / MARKER).exists()
    (etc / "hostname").write_text("changed\n")
    assert await apply_pending(spec, OWNER) == []
    assert (etc / "hostname").read_text() == "changed\n"
    mark(spec.volume_dir, "rename")
    await apply_pending(replace(spec, name="c2"), OWNER)
    assert (etc / "hostname").read_text() == "c2\n"


async def test_a_new_instance_that_is_renamed_still_has_all_of_them(spec: InstanceSpec) -> None:
    mark(spec.volume_dir, "create")
    rename_directories(spec, replace(spec, name="c2"))
    assert (spec.volume_dir / MARKER).read_text() == "create\n"
    await apply_pending(spec, OWNER)
    rename_directories(spec, replace(spec, name="c2"))
    assert (spec.volume_dir / MARKER).read_text() == "rename\n"


def test_the_way_back_of_a_rename_that_has_moved_nothing_writes_nothing(spec: InstanceSpec, tmp_path: Path) -> None:
    """A full volume refused both ways, and the instance was busy."""
    spec.instance_dir.mkdir(parents=True, exist_ok=True)
    rename_directories(replace(spec, name="c2", instance_dir=tmp_path / "c2"), spec)
    assert not (spec.volume_dir / MARKER).exists()


async def test_without_metadata(spec: InstanceSpec) -> None:
    (spec.volume_dir / "metadata.yaml").unlink()
    assert await apply_pending(spec, OWNER) == []


async def test_links_are_never_followed(spec: InstanceSpec, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "hostname").write_text("host\n")
    (spec.rootfs / "etc").rmdir()
    (spec.rootfs / "etc").symlink_to(outside)
    mark(spec.volume_dir, "create")
    assert len(await apply_pending(spec, OWNER)) == 4
    assert (outside / "hostname").read_text() == "host\n"
    assert sorted(entry.name for entry in outside.iterdir()) == ["hostname"]


def test_a_final_link_is_replaced_not_written_through(spec: InstanceSpec, tmp_path: Path) -> None:
    target = tmp_path / "target"
    target.write_text("host\n")
    link = spec.rootfs / "etc/hostname"
    link.symlink_to(target)
    write_inside(spec.rootfs, "/etc/hostname", "new\n", OWNER)
    assert target.read_text() == "host\n"
    assert (link.is_symlink(), link.read_text()) == (False, "new\n")


def test_mode_is_kept_and_directories_are_made(spec: InstanceSpec) -> None:
    file = spec.rootfs / "etc/f"
    file.write_text("old")
    file.chmod(0o640)
    write_inside(spec.rootfs, "/etc/f", "new", OWNER)
    assert file.stat().st_mode & 0o777 == 0o640
    write_inside(spec.rootfs, "/a/b/c", "deep", OWNER)
    assert (spec.rootfs / "a/b/c").read_text() == "deep"


@pytest.mark.parametrize("path", ["", "/", "/etc/../../x", ".."])
def test_paths_stay_inside(spec: InstanceSpec, path: str) -> None:
    with pytest.raises(UnsupportedTemplateError):
        write_inside(spec.rootfs, path, "x", OWNER)


async def test_a_template_name_stays_in_its_directory(spec: InstanceSpec) -> None:
    (spec.volume_dir / "metadata.yaml").write_text(
        "templates:\n  /etc/a: {when: [create], template: ../metadata.yaml}\n  /etc/b: {when: [create], template: l}\n"
    )
    (spec.volume_dir / "templates/l").symlink_to("/etc/passwd")
    mark(spec.volume_dir, "create")
    assert len(await apply_pending(spec, OWNER)) == 2
    assert list((spec.rootfs / "etc").iterdir()) == []


def test_a_marker_of_the_image_is_replaced_not_written_through(spec: InstanceSpec, tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("precious")
    marker = spec.volume_dir / MARKER
    marker.symlink_to(victim)
    mark(spec.volume_dir, "create")
    assert (marker.read_text(), victim.read_text()) == ("create\n", "precious")
    marker.unlink()
    os.mkfifo(marker)  # would block the daemon until somebody reads
    mark(spec.volume_dir, "create")
    assert marker.read_text() == "create\n"


async def test_a_pipe_as_template_does_not_block(spec: InstanceSpec) -> None:
    template = spec.volume_dir / "templates/hostname.tpl"
    template.unlink()
    os.mkfifo(template)
    mark(spec.volume_dir, "create")
    assert any(line.startswith("template of /etc/hostname left out") for line in await apply_pending(spec, OWNER))


async def test_what_an_archive_brought_costs_little_memory(spec: InstanceSpec) -> None:
    """A marker may be a sparse file of a terabyte, and references in metadata.yaml unfold to gigabytes."""
    (spec.volume_dir / MARKER).touch()
    os.truncate(spec.volume_dir / MARKER, 1 << 40)
    assert await apply_pending(spec, OWNER) == []
    assert (spec.rootfs / "etc/motd").read_text() == "welcome to c1 (start)\n"
    anchors = "\n".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 9))
    templates = "templates:\n  /etc/x: {when: [start], template: motd.tpl, properties: {much: *a8}}\n"
    (spec.volume_dir / "metadata.yaml").write_text(f"a0: &a0 [x]\n{anchors}\n{templates}")
    (line,) = await apply_pending(spec, OWNER)
    assert "unfold to too much" in line
    assert not (spec.rootfs / "etc/x").exists()


async def test_references_that_say_little_are_fine(spec: InstanceSpec) -> None:
    text = "templates:\n  /etc/a: {when: &w [start], template: motd.tpl}\n  /etc/b: {when: *w, template: motd.tpl}\n"
    (spec.volume_dir / "metadata.yaml").write_text(text)
    assert await apply_pending(spec, OWNER) == []
    assert (spec.rootfs / "etc/a").read_text() == (spec.rootfs / "etc/b").read_text()


async def test_the_directory_of_templates_is_no_link(spec: InstanceSpec, tmp_path: Path) -> None:
    (spec.volume_dir / "templates").rename(tmp_path / "of-the-host")
    (spec.volume_dir / "templates").symlink_to(tmp_path / "of-the-host")
    mark(spec.volume_dir, "create")
    assert await apply_pending(spec, OWNER)
    assert list((spec.rootfs / "etc").iterdir()) == []


@pytest.mark.parametrize(
    ("templates", "text"),
    [
        (r'{"/g\0": {when: [start], template: t}}', "x"),
        (r'{"/g\0": {when: [start], template: t}}', "{% if 1 %}x{% endif %}"),
        (r'{/g: {when: [start], template: "t\0"}}', "x"),
        ("{/g: {when: [start], template: t}}", r'{{ "\udc80" }}'),
        ("{/g: {when: [start], template: t}}", r'{{ "\ud800" }}'),
        ("{/g: {when: [start], template: t}}", "{% if 1 %}\0{% endif %}"),
        ("[start]", "x"),
        ("start", "x"),
    ],
)
async def test_nonsense_that_a_backup_brings_costs_its_template(spec: InstanceSpec, templates: str, text: str) -> None:
    (spec.volume_dir / "metadata.yaml").write_text(f"templates: {templates}")
    (spec.volume_dir / "templates/t").write_text(text)
    assert len(await apply_pending(spec, OWNER)) + (spec.rootfs / "g").exists() == 1


def test_a_refused_rename_of_who_has_no_directory_yet_is_taken_back(tmp_path: Path) -> None:
    old, new = (
        InstanceSpec(
            name, "default", volume_dir=tmp_path, instance_dir=tmp_path / name, log_dir=tmp_path / "logs" / name
        )
        for name in ("c1", "c2")
    )
    with mock.patch("incus_actors.drivers.templates.mark", side_effect=OSError("Disk quota exceeded")):
        with pytest.raises(OSError, match="quota"):
            rename_directories(old, new)
        rename_directories(new, old)
    assert not new.instance_dir.exists()
