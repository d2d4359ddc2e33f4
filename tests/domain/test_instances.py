"""Profiles under own settings, devices, volatile keys."""

from __future__ import annotations

import contextlib
import json
import re

import pytest

from incus_actors.domain.instances import (
    ProfileLayer,
    canonical_devices,
    check_each_device,
    check_expanded_devices,
    check_own_devices,
    check_volatile_kept,
    expand_config,
    expand_devices,
    first_volatile,
    idmap_json,
    root_disk,
)
from incus_actors.errors import BadRequestError, MemberError

ROOT = {"type": "disk", "path": "/", "pool": "local"}


def test_later_profiles_win_and_the_instance_wins_over_all():
    layers = [
        ProfileLayer("a", {"k": "1", "a": "1"}, {"root": ROOT, "n": {"type": "nic", "x": "1"}}),
        ProfileLayer("b", {"k": "2"}, {"n": {"type": "nic", "y": "2"}}),
    ]
    assert expand_config(layers, {"own": "3"}) == {"a": "1", "k": "2", "own": "3"}
    assert expand_config(layers, {"k": "3"})["k"] == "3"
    expanded = expand_devices(layers, {"root": {**ROOT, "size": "1GiB"}})
    assert expanded == {"n": {"type": "nic", "y": "2"}, "root": {**ROOT, "size": "1GiB"}}
    assert list(expanded) == ["n", "root"]
    expanded["n"]["y"] = "changed"
    assert layers[1].devices["n"]["y"] == "2"


def test_the_root_disk_is_the_one_at_slash_without_a_source():
    assert root_disk({"x": {"type": "disk", "path": "/", "source": "/a"}, "r": ROOT})[0] == "r"
    with pytest.raises(BadRequestError, match=r"^No root device could be found$"):
        root_disk({"n": {"type": "nic"}})


PROXY = {"type": "proxy", "listen": "tcp:192.0.2.1:80", "connect": "tcp:0.0.0.0:80"}


@pytest.mark.parametrize(
    ("device", "container", "machine"),
    [
        ({"type": "tpm"}, 'Unsupported device type "tpm"', ""),
        ({"type": "unix-char", "source": "/dev/null"}, "", "Unsupported device type"),
        ({"type": "tpm", "path": "/dev/tpm0"}, 'Unsupported device type "tpm"', ""),
        (PROXY, "", "Only NAT mode is supported for proxies on VM instances"),
        ({**PROXY, "nat": "true"}, "", ""),
    ],
)
def test_devices_of_one_type_only(device, container, machine):
    """What an instance can't have must not be added to it: it would neither start nor be copied again."""
    for instance_type, text in (("container", container), ("virtual-machine", machine)):
        with pytest.raises(BadRequestError, match=re.escape(text)) if text else contextlib.nullcontext():
            check_expanded_devices({"d": device}, instance_type=instance_type)


@pytest.mark.parametrize(
    ("devices", "text"),
    [
        ({"d": {"type": "disk"}}, '"d": Disk entry is missing the required "source" or "path" property'),
        ({"d": {"type": "disk", "path": "/x"}}, '"d": Disk entry is missing the required "source" or "path" property'),
        ({"d": {**ROOT, "foo": "x"}}, '"d": Invalid device option "foo"'),
        ({"root": {"type": "disk", "path": "/"}}, '"root": Root disk entry must have a "pool" property set'),
        ({"root": {**ROOT, "size": "foo"}}, '"root": Invalid value for device option "size": Invalid value: foo'),
        (
            {"d": {"type": "disk", "source": "/a", "path": "/b", "propagation": "foo"}},
            '"d": Invalid propagation mode "foo"',
        ),
        (
            {name: {"type": "disk", "source": "/a", "path": name} for name in ("a", "a/")},
            '"a/": More than one disk device uses the same path "/a"',
        ),
        ({"a": ROOT, "b": ROOT}, '"b": More than one disk device uses the same path "/"'),
        ({"d": {"type": "foo"}}, '"d": Failed loading device "d": Unsupported device type'),
        ({"d": {}}, '"d": Failed loading device "d": Missing device type in config'),
        ({"d": {"type": "none", "foo": "1"}}, '"d": Invalid device option "foo"'),
        *(({"d": {"type": kind}}, f'"d": Unsupported device type "{kind}"') for kind in ("infiniband", "tpm")),
        ({"d": {"type": "pci"}}, '"d": Unsupported device type'),
        ({"ro ot": {"type": "none"}}, '"ro ot": Name can only contain alphanumeric, forward slash, hyphen, colon'),
        ({"../x": {"type": "none"}}, '"../x": Name can only contain'),
    ],
)
def test_devices_that_no_instance_can_have(devices, text):
    with pytest.raises(BadRequestError) as refused:
        check_expanded_devices(devices)
    assert str(refused.value).startswith(f"Device validation failed for {text}")


def test_devices_that_are_fine():
    check_expanded_devices(
        {
            "root": ROOT,
            "d": {"type": "disk", "source": "/a", "path": "/b", "propagation": "rslave", "user.x": "1"},
            "a/b:c_d.e": {"type": "none"},
        }
    )
    check_own_devices({"n": {"type": "none"}})
    with pytest.raises(BadRequestError, match="Too many devices"):  # each is compared with all others
        check_own_devices({f"n{number}": {"type": "nic"} for number in range(30_000)})
    with pytest.raises(BadRequestError, match="Too many addresses and routes"):
        canonical_devices({name: {"ipv6.routes": ",".join(["::/9"] * 1500)} for name in ("eth0", "eth1")})
    with pytest.raises(BadRequestError, match="Too many devices"):  # before any is looked at
        canonical_devices({f"n{number}": {} for number in range(30_000)})
    with pytest.raises(BadRequestError, match='Invalid device type ""'):
        check_own_devices({"n": {}})


def test_volatile_keys_of_a_new_instance():
    idmap = idmap_json([(True, False, 1000000, 0, 65536), (False, True, 1000000, 0, 65536)])
    assert json.loads(idmap)[0] == {"Isuid": True, "Isgid": False, "Hostid": 1000000, "Nsid": 0, "Maprange": 65536}
    keys = first_volatile(fingerprint="f", uuid="u", instance_id="i", idmap=idmap, trigger="create")
    assert keys["volatile.apply_template"] == "create"
    assert keys["volatile.uuid"] == keys["volatile.uuid.generation"] == "u"
    started = first_volatile(fingerprint="f", uuid="u", instance_id="i", idmap=None, trigger="")
    assert "volatile.apply_template" not in started
    assert started["volatile.idmap.next"] == "[]"


def test_users_keep_the_idmap_keys():
    old = {"volatile.idmap.next": "[]", "user.x": "1"}
    check_volatile_kept(old, {"volatile.idmap.next": "[]"})
    with pytest.raises(MemberError, match=r"^Volatile idmap keys can't be deleted by the user$"):
        check_volatile_kept(old, {"user.x": "1"})


def test_a_profile_has_what_only_machines_can():
    check_each_device({"t": {"type": "tpm"}}, None, "default", "")


def test_no_profile_says_how_an_instance_is_protected():
    said = {"user.actors.ha.state": "protected", "user.actors.ha.loss": "0s"}
    assert expand_config([ProfileLayer("a", said, {})], {}) == {}


def test_a_profile_that_is_named_again_and_again_is_applied_once_at_its_last_place():
    """48,000 times 900 devices held a member for 20 s. Applied each time, these would not end before the test's time does."""
    names = [str(number) for number in range(100_000)]
    large = ProfileLayer("large", dict.fromkeys(names, "large"), {name: {"type": "none"} for name in names})
    profiles = [large, ProfileLayer("small", {"0": "small"}, {"0": {"type": "nic"}})] * 200_000 + [large]
    assert expand_config(profiles, {}) == large.config
    assert expand_devices(profiles, {}) == large.devices
