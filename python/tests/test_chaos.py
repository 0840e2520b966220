"""The fixture `broky_chaos`."""

import subprocess
import time

import pytest
from broky import ConnectError
from broky.testing import Chaos, find_binary


@pytest.mark.broky_chaos("--seed", "4", "--faults", "kill", "--hold", "100ms", "--timeout", "2m")
def test_program_reaches_the_cluster_through_a_fault(broky_chaos):
    while broky_chaos.faults_healed < 1:
        subprocess.run([find_binary(), "push", "--quiet", "orders"], input=b"one chair", check=True)
        time.sleep(0.2)
    assert len(broky_chaos.addresses) == 3
    assert any("fault 1: kill n1" in line for line in broky_chaos.timeline)


def test_wrong_flag_is_named():
    with pytest.raises(ConnectError, match="invalid value 'flood'"), Chaos("--faults", "flood"):
        pass
