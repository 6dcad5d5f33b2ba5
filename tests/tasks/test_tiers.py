import pytest

from fogactors.errors import ConfigError, NoTierFits
from fogactors.tasks.tiers import Amount, Tier, Tiers
from tests.support.errors import raises

TIERS = Tiers((Tier("light", 0.5, 512, 4), Tier("medium", 0.75, 768, 2), Tier("heavy", 1.0, 1024, 2)))


@pytest.mark.parametrize(
    ("cpu", "memory_mb", "tier"),
    [
        (None, None, "light"),
        (0.5, 512, "light"),
        (0.5, 513, "medium"),
        (0.6, None, "medium"),
        (None, 1024, "heavy"),
        (1.0, 1, "heavy"),
    ],
)
def test_smallest_fitting_tier_is_chosen(cpu, memory_mb, tier):
    assert TIERS.smallest_for(cpu, memory_mb).name == tier


def test_task_that_fits_no_tier_is_rejected():
    with raises(NoTierFits, 2, 0, "heavy", 1, 1024):
        TIERS.smallest_for(2, None)


def test_task_without_requirements_reserves_default_share_of_its_tier():
    assert TIERS.amount("light", None, None) == Amount(0.125, 128)
    assert TIERS.amount("heavy", None, 1024) == Amount(0.5, 1024)


def test_all_slots_fit_within_tier_capacity():
    odd = Tiers((Tier("odd", 0.7, 1000, 7),))
    free = odd.lightest.size
    for _ in range(7):
        assert free.fits(odd.lightest.share)
        free -= odd.lightest.share
    assert not free.fits(odd.lightest.share)


@pytest.mark.parametrize(("cpu", "memory_mb"), [(0.6, None), (None, 513), (-0.1, None), (None, -1), (float("nan"), 1)])
def test_excessive_and_negative_requirements_are_rejected(cpu, memory_mb):
    with pytest.raises(NoTierFits):
        TIERS.amount("light", cpu, memory_mb)


def test_unknown_tier_error_lists_known_tiers():
    with raises(NoTierFits, "huge", "light", "medium", "heavy"):
        TIERS.get("huge")


def test_tier_takes_work_from_smaller_tiers_largest_first():
    assert [tier.name for tier in TIERS.smaller_than("heavy")] == ["medium", "light"]
    assert TIERS.smaller_than("light") == ()


def test_at_least_one_tier_is_required():
    with pytest.raises(ConfigError):
        Tiers(())
