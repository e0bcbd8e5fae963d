"""What a node knows of its disk's speed, also in the middle of a call."""

from chronosdb.node.runtime.disk.disk_watch import STALL_S, DiskWatch


class Watch:
    def __init__(self):
        self.now_s = 0.0
        self.disk = DiskWatch()
        self.disk.now_s = lambda: self.now_s

    def wait(self, seconds):
        self.now_s += seconds

    def sync(self, *durations_s):
        for seconds in durations_s:
            self.disk.sync(self.wait, seconds)


def test_the_last_and_the_typical_fsync_count_until_they_are_old():
    watch = Watch()
    for took_s, delay_s in ((0.125, 0.125), (2, 2), (0.125, 0.125), (2, 2), (2, 2), (0.125, 2)):
        watch.sync(took_s)
        assert watch.disk.delay_s() == delay_s
    watch.wait(2)
    assert watch.disk.delay_s() is None


def test_a_write_that_later_fsyncs_overtake_counts_only_once_it_is_stalled():
    watch = Watch()

    def long_write():
        watch.wait(2)
        assert watch.disk.delay_s() == 2
        watch.sync(0.125)
        assert watch.disk.delay_s() == 0.125
        assert watch.disk.is_stalled() is False
        watch.wait(STALL_S)
        watch.sync(0.125)
        assert watch.disk.delay_s() == STALL_S + 2.25
        assert watch.disk.is_stalled() is True

    watch.disk.write(long_write)
    assert watch.disk.waiting_s() == 0
