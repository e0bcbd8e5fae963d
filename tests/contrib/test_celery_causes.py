"""The place of a retried exception is read from the text that a child process has sent."""

import traceback

import pytest

pytest.importorskip("celery")

from chronosdb.contrib.celery.causes import traceback_of_cause


def charge():
    raise KeyError("card")


def text_of_a_retry():
    try:
        try:
            charge()
        except KeyError as cause:
            raise TimeoutError from cause
    except TimeoutError:
        return traceback.format_exc()


def test_the_frames_are_those_of_the_cause():
    frames = traceback.walk_tb(traceback_of_cause(text_of_a_retry(), KeyError))
    assert [frame.f_code.co_name for frame, _ in frames] == ["text_of_a_retry", "charge"]


def test_an_exception_that_the_text_lacks_has_no_frames():
    assert traceback_of_cause(text_of_a_retry(), OSError) is None
