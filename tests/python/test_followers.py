"""LocalProcesses: the commands, replies and failures that Trainer and parallelize share."""

import os
import signal
import time

import pytest

from millrace import Error
from millrace._launch import processes
from millrace._launch.processes import Follower, LocalProcesses

TIMEOUT_S = 120


class Adder(Follower):
    total = 0

    def add(self, amount):
        if amount < 0:
            raise Error("it is negative", code="invalid-argument")
        self.total += amount * self.place[0]
        return self.total

    def compute(self, seconds):
        time.sleep(seconds)

    def pid(self):
        return os.getpid()


@pytest.fixture
def followers():
    started = LocalProcesses(3, Adder)
    assert started.invite()[:2] == (0, 3)
    yield started
    started.stop()


def ask(followers, command, *arguments):
    followers.ask(command, *arguments)
    return followers.replies(TIMEOUT_S)


def test_followers_keep_their_state_and_outlive_an_error(followers):
    followers.send(Adder.add, 1)
    followers.send(Adder.add, -1)
    assert [error.code for error in ask(followers, Adder.add, -1)] == ["invalid-argument"] * 2
    assert ask(followers, Adder.add, 10) == [11, 22]
    followers.kill([1])
    assert ask(followers, Adder.add, 0) == [22]


def test_without_a_timeout_only_a_stopped_or_endless_follower_is_late(followers, monkeypatch):
    first, _ = ask(followers, Adder.pid)
    monkeypatch.setattr(processes, "DEFAULT_TIMEOUT_S", 0.05)
    followers.ask(Adder.compute, 0.3)
    assert followers.replies(None) == [None, None]
    os.kill(first, signal.SIGSTOP)
    os.waitpid(first, os.WUNTRACED)
    followers.ask(Adder.pid)
    with pytest.raises(Error, match="process 1 has not answered"):
        followers.replies(None)
    os.kill(first, signal.SIGCONT)
    assert followers.replies(TIMEOUT_S)[0] == first
    monkeypatch.setattr(processes, "_LONGEST_WAIT_S", 0.1)
    with pytest.raises(Error, match="process 1 has not answered"):
        followers.replies(None)


def test_a_frozen_or_ended_process_is_named(followers):
    first, _ = ask(followers, Adder.pid)
    os.kill(first, signal.SIGSTOP)
    os.waitpid(first, os.WUNTRACED)
    followers.ask(Adder.pid)
    with pytest.raises(Error, match="process 1 has not answered"):
        followers.replies(0)
    os.kill(first, signal.SIGKILL)
    with pytest.raises(Error, match="process 1 has ended"):
        followers.replies(TIMEOUT_S)
