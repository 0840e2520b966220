"""Tests of the runner, with small stages of their own."""

import contextlib
import io
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from pathlib import Path
from unittest import mock

import schedule
import tools
from schedule import Outcome, Schedule
from stages import GATE, STAGES, Load, Stage
from tools import ROOT


def stage(name, command, load=Load.WAITS, **more):
    return Stage(name, GATE, load, name, command, **more)


def meet(own, other):
    """A command that succeeds only when the other stage runs at the same time."""
    return f'touch "$T/{own}"; for _ in $(seq 600); do [ -e "$T/{other}" ] && exit; sleep 0.05; done; exit 1'


ALONE = 'mkdir "$T/busy"; sleep 0.3; rmdir "$T/busy"'


class Scheduling(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory(dir=ROOT / "target" if (ROOT / "target").exists() else None)
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    def run_stages(self, *stages, wanted=None, is_strict=False, meanwhile=lambda _: None):
        """Returns the outcome of each stage that was scheduled."""
        table = {each.name: each for each in stages}
        missing = {"missing": lambda: tools.require(False, "no such tool: install it")}
        self.output = io.StringIO()
        with mock.patch.multiple(schedule, STAGES=table, LOGS=self.folder, ROOT=self.folder), \
                mock.patch.dict(tools.TOOLS, missing), contextlib.redirect_stdout(self.output):
            self.schedule = Schedule([table[name] for name in wanted or table], {"T": str(self.folder)}, is_strict)
            threading.Thread(target=meanwhile, args=(self.schedule,), daemon=True).start()
            self.schedule.run()
        return {name: run.outcome for name, run in self.schedule.runs.items()}

    def test_failure_stops_only_the_stages_that_need_it(self):
        outcomes = self.run_stages(stage("a", "echo the cause; false; true"), stage("b", "true", needs=("a",)), stage("c", "true"))
        self.assertEqual(outcomes, {"a": Outcome.FAILED, "b": Outcome.NOT_RUN, "c": Outcome.PASSED})
        self.assertIn("the cause", self.output.getvalue())

    def test_stage_runs_after_what_it_needs_and_nothing_else_runs(self):
        stages = stage("a", 'sleep 0.2; touch "$T/a"'), stage("b", "false"), stage("c", 'rm "$T/a"', needs=("a",))
        self.assertEqual(self.run_stages(*stages, wanted="c"), {"a": Outcome.PASSED, "c": Outcome.PASSED})

    def test_missing_tool_skips_a_stage_of_a_level_and_fails_a_named_one(self):
        stages = stage("a", "true", tools=("missing",)), stage("b", "true", needs=("a",))
        self.assertEqual(self.run_stages(*stages), {"a": Outcome.SKIPPED, "b": Outcome.SKIPPED})
        self.assertIn("a: skipped: no such tool: install it", self.output.getvalue())
        self.assertEqual(self.run_stages(*stages, is_strict=True), {"a": Outcome.FAILED, "b": Outcome.NOT_RUN})

    def test_stage_gets_no_setting_of_broky_and_no_proxy_for_loopback(self):
        command = '[ -z "${BROKY_SERVER:-}" ]; [ "$no_proxy" = "$NO_PROXY" ]; [[ $no_proxy = 127.0.0.1,*,mirror.example ]]'
        with mock.patch.dict(os.environ, BROKY_SERVER="127.0.0.1:1", no_proxy="", NO_PROXY="mirror.example"):
            self.assertEqual(self.run_stages(stage("a", command)), {"a": Outcome.PASSED})

    def test_build_runs_beside_a_stage_that_strains(self):
        outcomes = self.run_stages(stage("a", meet("a", "b"), Load.STRAINS), stage("b", meet("b", "a"), Load.COMPUTES))
        self.assertEqual(set(outcomes.values()), {Outcome.PASSED})

    def test_stages_that_would_disturb_each_other_take_turns(self):
        for first, second, locks in [(Load.STRAINS, Load.WAITS, None), (Load.WAITS, Load.STRAINS, None),
                                     (Load.MEASURES, Load.COMPUTES, None), (Load.WAITS, Load.WAITS, "debug")]:
            outcomes = self.run_stages(stage("a", ALONE, first, locks=locks), stage("b", ALONE, second, locks=locks))
            self.assertEqual(set(outcomes.values()), {Outcome.PASSED}, (first, second))

    def test_stage_fails_at_its_time_limit(self):
        self.assertEqual(self.run_stages(stage("a", "sleep 60", minutes_max=0.002)), {"a": Outcome.FAILED})

    def test_interruption_ends_all_processes_after_their_clean_up(self):
        def interrupt(running):
            while not (self.folder / "started").exists():
                time.sleep(0.01)
            running.interrupt(signal.SIGINT)

        child = """(trap 'sleep 0.2; touch "$T/clean"; exit' TERM; touch "$T/started"; while sleep 0.05; do :; done) & wait"""
        outcomes = self.run_stages(stage("a", child), stage("b", "true", needs=("a",)), meanwhile=interrupt)
        self.assertEqual(outcomes, {"a": Outcome.NOT_RUN, "b": Outcome.NOT_RUN})
        self.assertTrue((self.folder / "clean").exists())


class Table(unittest.TestCase):
    def test_stage_stands_below_its_needs_and_names_known_tools(self):
        above = set()
        for each in STAGES.values():
            self.assertLessEqual(set(each.needs), above, each.name)
            self.assertLessEqual(set(each.tools), set(tools.TOOLS), each.name)
            above.add(each.name)

    def test_every_check_belongs_to_a_stage(self):
        commands = " ".join(each.command for each in STAGES.values())
        listing = subprocess.check_output([ROOT / "scripts/check"], text=True)
        names = re.findall(r"^  (\S+)", listing, re.MULTILINE)
        self.assertIn("accept", names)
        # A person runs manual/pictures.
        for name in set(names) - {"manual/pictures"}:
            command = f"scripts/{name}" if "/" in name else f"scripts/check {name}"
            self.assertTrue(re.search(rf"{command}(?![\w-])", commands), f"no stage runs {command}")

    def test_hosted_ci_runs_the_gate_and_the_checks_of_builds(self):
        named = re.findall(r"^ +stages: (\w.*(?:\n {14}.*)*)", (ROOT / ".github/workflows/ci.yml").read_text(), re.MULTILINE)
        gate = [name for name, each in STAGES.items() if "gate" in each.levels]
        long = ["advisories", "platforms", "interface", "fuzz", "models", "packages", "tests-grpc", "chaos-more", "chaos-containers",
                "clients-all", "workers-all", "customers", "bench-modes", "openapi", "alerts", "cgroups-2"]
        self.assertCountEqual(" ".join(named).split(), [*gate, *long])


class Command(unittest.TestCase):
    def refusal(self, *arguments, path=os.environ["PATH"]):
        """The exit code and the only line of a call that is refused."""
        done = subprocess.run([ROOT / ".ci/run", *arguments], env={"PATH": path, "HOME": Path.home()},
                              capture_output=True, text=True, check=False)
        line, = done.stderr.splitlines()
        return done.returncode, line

    def test_it_starts_by_itself_and_through_a_shell(self):
        for shell in [], ["bash"], ["sh"]:
            self.assertIn("planted-bugs", subprocess.check_output([*shell, ".ci/run", "--list"], cwd=ROOT, text=True))

    def test_unknown_stage_is_refused_with_a_similar_one(self):
        self.assertEqual(self.refusal("test"), (2, ".ci/run: there is no stage 'test'; --list names them. Did you mean tests?"))

    def test_missing_python_and_missing_or_old_rust_are_refused_with_the_cure(self):
        with tempfile.TemporaryDirectory() as folder:
            self.assertRegex(str(self.refusal("format", path=folder)), "69.*no python3.*install Python 3")
            (Path(folder) / "python3").symlink_to(sys.executable)
            (Path(folder) / "dirname").symlink_to(shutil.which("dirname"))
            self.assertRegex(str(self.refusal("format", path=folder)), "69.*no Rust compiler.*install Rust 1")
            (Path(folder) / "rustc").write_text("#!/bin/sh\necho rustc 1.9.0\n")
            (Path(folder) / "rustc").chmod(0o755)
            self.assertRegex(str(self.refusal("format", path=folder)), r"69.*Rust 1\.9 is too old.*rustup update")
