"""The rules for quarantine, in virtual time."""

import pytest

from fogactors.tasks.executor.track_record import FIRST_PAUSE, MEMORY, STREAK, TrackRecord


def failing(name: str = "save", times: int = STREAK) -> TrackRecord:
    record = TrackRecord()
    for _ in range(times):
        record.failed(name)
    return record


def wait_for_probe(record: TrackRecord, vouched: tuple[str, ...] = ("save",)) -> int:
    ticks = 0
    while not record.try_start():
        ticks += 1
        record.tick()
        record.review(vouched, has_other_consumers=True)
    return ticks


def quarantined() -> TrackRecord:
    record = failing()
    record.review(["save"], has_other_consumers=True)
    wait_for_probe(record)
    record.failed("save")
    record.review(["save"], has_other_consumers=True)
    assert record.is_quarantined
    return record


def test_failed_probes_double_the_pause_up_to_a_limit():
    record, pauses = quarantined(), []
    for _ in range(5):
        pauses.append(wait_for_probe(record))
        record.failed("save")
    assert pauses == [6, 12, 24, 30, 30]


def test_failure_before_probe_task_starts_does_not_quarantine_worker():
    record = failing()
    record.review(["save"], has_other_consumers=False)
    record.failed("save")
    assert wait_for_probe(record) == FIRST_PAUSE
    record.review(["save"], has_other_consumers=False)
    assert not record.is_quarantined


def test_success_ends_quarantine():
    record = quarantined()
    record.succeeded("save")
    assert not record.is_quarantined
    assert not record.is_backing_off


def test_quarantine_ends_when_no_other_worker_reports_success_with_the_task():
    record = quarantined()
    record.review([], has_other_consumers=True)
    assert not record.is_quarantined
    assert not record.is_backing_off


def test_quarantine_outlasts_store_outage_until_other_workers_can_report_again():
    record = quarantined()
    record.review(None, has_other_consumers=True)
    for _ in range(FIRST_PAUSE + 1):
        record.review([], has_other_consumers=True)
        assert record.is_quarantined
        record.tick()
    record.review([], has_other_consumers=True)
    assert not record.is_quarantined


def test_sole_worker_never_pauses_despite_repeated_failures():
    record = failing(times=1000)
    record.review([], has_other_consumers=False)
    assert not record.is_paused


def test_failing_worker_resumes_if_all_other_workers_also_pause():
    record = failing()
    record.review([], has_other_consumers=True)
    assert record.is_paused
    record.review([], has_other_consumers=False)
    assert not record.is_paused


def test_bad_input_pauses_worker_once_per_minute_without_quarantine():
    record, paused = failing(), 0
    for _ in range(2 * MEMORY):
        record.review([], has_other_consumers=True)
        paused += record.is_paused
        if record.try_start():
            record.failed("save")
        record.tick()
        assert not record.is_quarantined
    assert paused == 2 * FIRST_PAUSE


def test_failures_of_task_that_succeeds_on_no_worker_do_not_cause_pause():
    record = failing("buggy")
    record.failed("save")
    record.review(["save"], has_other_consumers=False)
    assert not record.is_paused


@pytest.mark.parametrize(("outcomes", "vouches"), [("+-++++++", True), ("+-+-+-+", False), ("+" * 50 + "---", False)])
def test_worker_reports_task_as_healthy_only_if_failures_are_rare(outcomes, vouches):
    record = TrackRecord()
    for outcome in outcomes:
        (record.succeeded if outcome == "+" else record.failed)("save")
    assert record.vouched_names([]) == ["save"] * vouches


def test_idle_worker_stops_reporting_task_as_healthy():
    record = TrackRecord()
    record.succeeded("save")
    for _ in range(MEMORY):
        assert record.vouched_names([])
        record.tick()
    assert not record.vouched_names([])
