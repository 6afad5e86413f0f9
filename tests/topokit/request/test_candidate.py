"""A candidate is a frozen dataclass whose schedule and settings may be computed on first access."""

import pickle
from dataclasses import FrozenInstanceError, replace
from functools import partial
from unittest.mock import Mock

import pytest

from topokit import Schedule, design
from topokit.request.ranking import Candidate, with_deferred_schedule
from topokit.system.lazy_fields import unevaluated_fields


def test_a_lazy_field_is_computed_once_and_reading_it_changes_no_attribute():
    find_settings = Mock(return_value={"correct_drift": True})
    candidate = Candidate("ring", {}, True, "", settings=partial(find_settings))
    attributes = dict(vars(candidate))
    assert "ring" in repr(candidate.edited(lambda schedule: schedule))
    find_settings.assert_not_called()
    assert candidate.settings == replace(candidate, why="other").settings == {"correct_drift": True}
    find_settings.assert_called_once()
    assert vars(candidate) == attributes
    with pytest.raises(FrozenInstanceError):
        candidate.settings = {}


def test_deferring_a_schedule_gives_an_equal_candidate_that_stays_lazy_in_a_pickle():
    candidate = Candidate("ring", {}, True, "", design("ring", 6))
    deferred = pickle.loads(pickle.dumps(with_deferred_schedule(candidate)))
    assert isinstance(unevaluated_fields(candidate)["schedule"], Schedule)
    assert isinstance(unevaluated_fields(deferred)["schedule"], partial)
    assert deferred == candidate
