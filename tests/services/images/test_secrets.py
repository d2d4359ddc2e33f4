from __future__ import annotations

from pathlib import Path

from incus_actors.services.images.secrets import VALID_S, ImageSecrets

A, B = "a" * 64, "b" * 64


def test_a_secret_opens_one_image_for_a_while(tmp_path: Path) -> None:
    (tmp_path / "server.key").write_text("key")
    now = [1000.0]
    secrets = ImageSecrets(tmp_path, clock_s=lambda: now[0])
    secret = secrets.make("p", A)
    assert secrets.check("p", A, secret, bool)
    others = [("p", B), ("q", A)]
    assert [other for other in others if secrets.check(*other, secret, bool)] == []
    later = f"f{secret}"
    assert not any(secrets.check("p", A, bad, bool) for bad in ("", "x", secret[1:], later, "é" * 80, "0" * 72))
    now[0] += VALID_S + 1
    assert not secrets.check("p", A, secret, bool)


def test_every_member_of_a_cluster_knows_it(tmp_path: Path) -> None:
    for member in ("m1", "m2"):
        (tmp_path / member).mkdir()
        (tmp_path / member / "server.key").write_text(member)
        (tmp_path / member / "cluster.key").write_text("shared")
    assert ImageSecrets(tmp_path / "m2").check("p", A, ImageSecrets(tmp_path / "m1").make("p", A), bool)


def test_the_secret_of_a_tenant_ends_with_his_rights(tmp_path: Path) -> None:
    (tmp_path / "server.key").write_text("key")
    secrets = ImageSecrets(tmp_path)
    secret = secrets.make("p", A, "f00d")
    assert secrets.check("p", A, secret, {"f00d"}.__contains__)
    assert not secrets.check("p", A, secret, {"beef"}.__contains__)
    assert not secrets.check("p", A, secret.replace("-f00d", ""), bool)
