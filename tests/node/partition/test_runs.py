"""The ranges by which a client names delivered events."""

from chronosdb.node.partition.runs import decode_runs, encode_runs


def test_overlapping_ranges_are_merged_whatever_their_length():
    assert decode_runs(memoryview(encode_runs([(0, 2**47), (5, 6)]))) == [(0, 2**47)]
