"""The policies that a sentinel imports into a cluster that it has configured before."""

from __future__ import annotations

from fogactors.roles.cluster.applied import (
    decode_fingerprints,
    encode_fingerprints,
    fingerprints,
    without_applied_policies,
)
from fogactors.wire.definitions import definitions
from fogactors.wire.topology import fog_topology

DEPLOYED = definitions(fog_topology(), "/fog")
APPLIED = decode_fingerprints(encode_fingerprints(fingerprints(DEPLOYED)))


def test_unconfigured_cluster_receives_every_policy():
    assert without_applied_policies(DEPLOYED, decode_fingerprints("")) == DEPLOYED


def test_unchanged_settings_import_no_policy():
    assert fingerprints(DEPLOYED) == APPLIED
    assert without_applied_policies(DEPLOYED, APPLIED) == {**DEPLOYED, "policies": []}


def test_changed_setting_imports_only_its_policy():
    changed = definitions(fog_topology(events_max_length=5), "/fog")
    assert [policy["name"] for policy in without_applied_policies(changed, APPLIED)["policies"]] == ["fog.events.*"]
