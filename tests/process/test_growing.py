"""The commands of the guide "Growing" work as they are written."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.tidy.doc_runner import normalized, steps
from tests.tidy.repository import read


@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8 on the loopback")
def test_a_topic_grows_from_one_process_to_three_machines(tmp_path):
    # The guide's ports stay as they are, on an address of this process's own.
    host = "127.{}.{}.{}".format(*(os.getpid() + 2**23).to_bytes(3))
    shell = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    shell["CHRONOS_SERVER"] = f"{host}:9000"
    ports = {"LISTEN": 9000, "PEER_LISTEN": 9001, "HTTP": 9100}
    defaults = {f"CHRONOS_{name}": f"{host}:{port}" for name, port in ports.items()}
    nodes = {}
    with ExitStack() as stack:
        for step in steps(read("docs/growing.md")):
            body = step.body.replace("127.0.0.1", host)
            if not step.starts_node:
                command = ["bash", "-euc", body]
                output = subprocess.check_output(command, cwd=tmp_path, env=shell, timeout=120)
                if step.output:
                    assert normalized(output.decode()) == normalized(step.output)
                continue
            name = re.search(r"--data-dir (\w+)", body)[1]
            if name in nodes:
                nodes[name].terminate()
                assert nodes[name].wait(60) == 0
            own = shell if "--config" in body else shell | defaults
            node = subprocess.Popen(
                shlex.split(body), cwd=tmp_path, env=own, stdout=subprocess.PIPE
            )
            nodes[name] = stack.enter_context(node)
            stack.callback(node.terminate)
            assert b"ready on" in node.stdout.readline()
    assert re.search(rb"(?s)pending.*partition\W+3|partition\W+3.*pending", output)
