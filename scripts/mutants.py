#!/usr/bin/env python3
"""Runs each package's own short tests on a random sample of its mutants. Run it with make mutants.

Gremlins finds the operators to change. It can neither sample nor remove statements, so this script does the rest.
Linking takes longer than most tests, so a sample shares one binary, in which the variable MUTANT selects a copy of a
function. Code outside functions is therefore not mutated. The working tree is never changed.
"""

import argparse
import dataclasses
import json
import os
import pathlib
import random
import re
import resource
import shutil
import subprocess
import tempfile
import time

GO = os.environ.get("GO", "go")

# What Gremlins' types of mutation do. Its report has only their positions. An operator precedes its prefixes.
REPLACEMENTS = {
    "ARITHMETIC_BASE": {"+": "-", "-": "+", "*": "/", "/": "*", "%": "*"},
    "CONDITIONALS_BOUNDARY": {"<=": "<", ">=": ">", "<": "<=", ">": ">="},
    "CONDITIONALS_NEGATION": {"==": "!=", "!=": "==", "<=": ">", ">=": "<", "<": ">=", ">": "<="},
    "INCREMENT_DECREMENT": {"++": "--", "--": "++"},
    "INVERT_ASSIGNMENTS": {"+=": "-=", "-=": "+=", "*=": "/=", "/=": "*=", "%=": "*="},
    "INVERT_LOGICAL": {"&&": "||", "||": "&&"},
    "INVERT_LOOPCTRL": {"break": "continue", "continue": "break"},
}

# An assignment or a call on a line of its own. If it matches anything else, the mutant does not compile.
STATEMENT = re.compile(r"\t+([\w.*\[\]]+(?: = .*|\(.*\)))")

# A function as gofmt writes it, on one line or on several. Its parameters may have two further levels of parentheses.
PARAMETERS = r"\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)"
FUNCTION = re.compile(r"^func (?:\(.*?\) )?\w+(?:\[.*?\])?" + PARAMETERS +
                      r"(?P<results>[\s\S]*?) \{(?P<body> .* |\n[\s\S]*?\n|)\}$", re.MULTILINE)

SWITCH = """
import ("fmt"; "os"; "strconv"; "sync")

var activeMutant, _ = strconv.Atoi(os.Getenv("MUTANT"))
var reachedMutants [10_000]sync.Once

func isActiveMutant(n int) bool {
    reachedMutants[n].Do(func() { fmt.Fprintln(os.Stderr, "reached mutant", n) })
    return n == activeMutant
}
"""


@dataclasses.dataclass(order=True)
class Mutant:
    path: pathlib.Path
    line: int
    column: int
    old: str
    new: str

    def __str__(self):
        return f"{self.path}:{self.line}:{self.column}: {self.old} -> {self.new or '(removed)'}"

    def offset(self):
        preceding = read(self.path).split("\n")[:self.line - 1]
        return sum(len(text) + 1 for text in preceding) + self.column - 1

    def function(self):
        """Returns the match of the enclosing function, or None."""
        offset = self.offset()
        return next((f for f in FUNCTION.finditer(read(self.path)) if f.start("body") <= offset < f.end()), None)

    def branch(self, number):
        """Returns the statement that runs the mutated function. Compiler errors in it name the file mutantNUMBER."""
        function = self.function()
        start = self.offset() - function.start("body")
        body = function["body"][:start] + self.new + function["body"][start + len(self.old):]
        call = f"func(){function['results']} {{{body}}}()"
        statement = f"return {call}" if function["results"].strip() else f"{call}; return"
        return f"/*line mutant{number}:1*/ if isActiveMutant({number}) {{ {statement} }}; /*line original:1*/"


def read(path):
    return path.read_text("latin-1")  # Go's columns count bytes.


def changed_operators(package, files, gremlins, work):
    # Even a dry run tests a module first. In testdata, Gremlins finds the files, and Go ignores them.
    (work / "go.mod").write_text("module empty\n")
    (work / "empty.go").write_text("package empty\n")
    (work / "testdata").mkdir()
    for path in files:
        shutil.copy(path, work / "testdata")
    command = [gremlins.resolve(), "unleash", "--dry-run", "--output=report.json",
               "--invert-assignments", "--invert-logical", "--invert-loopctrl", "--invert-negatives=false"]
    subprocess.run(command, cwd=work, stdout=subprocess.DEVNULL, check=True)

    for file in json.loads(read(work / "report.json"))["files"]:
        path = package / os.path.basename(file["file_name"])
        lines = read(path).split("\n")
        for found in file["mutations"]:
            text = lines[found["line"] - 1][found["column"] - 1:]
            replacements = REPLACEMENTS[found["type"]]
            old = next(operator for operator in replacements if text.startswith(operator))
            yield Mutant(path, found["line"], found["column"], old, replacements[old])


def removed_statements(files):
    for path in files:
        for number, text in enumerate(read(path).split("\n"), start=1):
            if match := STATEMENT.fullmatch(text):
                yield Mutant(path, number, match.start(1) + 1, match[1], "")


def write_overlay(package, mutants, work):
    sources = {mutant.path: read(mutant.path) for mutant in mutants}
    # Insert from the end of each file, so that the remaining offsets stay valid.
    for number, mutant in sorted(enumerate(mutants, start=1), key=lambda pair: pair[1], reverse=True):
        start = mutant.function().start("body")
        text = sources[mutant.path]
        sources[mutant.path] = text[:start] + mutant.branch(number) + text[start:]
    sources[package / "active_mutant.go"] = f"package {package.name}\n{SWITCH}"

    for path, text in sources.items():
        (work / path.name).write_text(text, "latin-1")
    overlay = work / "overlay.json"
    overlay.write_text(json.dumps({"Replace": {str(path): str(work / path.name) for path in sources}}))
    return overlay


def build(package, candidates, count, binary):
    """Builds the tests with the first count candidates that compile, and returns those."""
    while True:
        overlay = write_overlay(package, candidates[:count], binary.parent)
        command = [GO, "test", "-c", "-vet=off", "-ldflags=-s -w", f"-overlay={overlay}", "-o", binary, f"./{package}"]
        result = subprocess.run(command, capture_output=True, text=True)
        if result.returncode == 0:
            return candidates[:count]
        invalid = set(map(int, re.findall(r"mutant(\d+):", result.stderr)))
        if not invalid:
            raise SystemExit(result.stderr)
        candidates = [mutant for number, mutant in enumerate(candidates, start=1) if number not in invalid]


def limit_resources(cpu_seconds):
    resource.setrlimit(resource.RLIMIT_DATA, (2 << 30, 2 << 30))
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))  # Unlike a timeout, it ignores the load.


def run_test(package, binary, number, name, timeout, cpu_seconds):
    command = [binary, "-test.short", "-test.failfast", f"-test.run=^{name}$", f"-test.timeout={timeout}s"]
    return subprocess.run(command, cwd=package, env=dict(os.environ, MUTANT=str(number)),
                          preexec_fn=lambda: limit_resources(cpu_seconds),
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace")


def survey(package, binary):
    """Runs each test without a mutant. Returns its seconds, its name and the mutants that it reaches, fastest first."""
    tests = []
    for name in subprocess.check_output([binary, "-test.list=^(Test|Fuzz)"], text=True).split():
        start = time.monotonic()
        result = run_test(package, binary, 0, name, timeout=600, cpu_seconds=600)
        if result.returncode != 0:
            raise SystemExit(f"{name} fails without a mutant:\n{result.stdout}")
        reached = set(map(int, re.findall(r"reached mutant (\d+)", result.stdout)))
        tests.append((time.monotonic() - start, name, reached))
    return sorted(tests)


def find_killer(package, binary, number, tests):
    for seconds, name, reached in tests:
        if number not in reached:
            continue
        # The timeout ends deadlocks. A test must fail twice, so that a stalled machine kills no mutant.
        timeout = round(10 + 10 * seconds)
        cpu_seconds = round(20 + 3 * seconds)
        if all(run_test(package, binary, number, name, timeout, cpu_seconds).returncode != 0 for _ in range(2)):
            return name
    return None


def sample(package, args, work):
    files = [path for path in package.glob("*.go") if not path.name.endswith("_test.go")]
    candidates = sorted([*changed_operators(package, files, args.gremlins, work), *removed_statements(files)])
    random.Random(args.seed).shuffle(candidates)
    candidates = [mutant for mutant in candidates if re.search(args.only, str(mutant)) and mutant.function()]
    binary = work / "mutants.test"
    mutants = build(package, candidates, args.count, binary)
    tests = survey(package, binary)

    killed = 0
    for number, mutant in enumerate(mutants, start=1):
        if killer := find_killer(package, binary, number, tests):
            killed += 1
            print(f"killed   {mutant} ({killer})", flush=True)
        else:
            print(f"survived {mutant}", flush=True)
    print(f"{package}: killed {killed} of {len(mutants)} (seed {args.seed}, {len(candidates)} candidates)", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gremlins", type=pathlib.Path, required=True, help="the path of the Gremlins binary")
    parser.add_argument("--seed", type=int, required=True, help="the same seed and code give the same sample")
    parser.add_argument("--count", type=int, default=30, help="the number of mutants in each package")
    parser.add_argument("--only", default="", help="a regular expression that mutants must match, such as log.go:42")
    parser.add_argument("packages", type=pathlib.Path, nargs="+")
    args = parser.parse_args()
    for package in args.packages:
        with tempfile.TemporaryDirectory() as work:
            sample(package, args, pathlib.Path(work))


if __name__ == "__main__":
    main()
