#!/usr/bin/env bash
# Measures the CPU time of a newcomer's `make build` and `make test`: a fresh clone of REVISION, an empty build cache,
# and no .tools. DIR must not exist. It keeps the logs, and a CPU profile of each package's tests. Needs Python.
# Usage: test-cost.sh REVISION DIR
set -euo pipefail
revision=$(git rev-parse --verify "$1^{commit}")
mkdir "$2"
COST_DIR=$(cd "$2" && pwd)
export COST_DIR GOCACHE=$COST_DIR/cache
TIMEFORMAT='%U %S %R'
mkdir "$COST_DIR/packages"
git clone --quiet "$(git rev-parse --show-toplevel)" "$COST_DIR/varve"
cd "$COST_DIR/varve"
git checkout --quiet --detach "$revision"
go mod download

# run-test times one test binary, including the processes that it starts.
cat >../run-test <<'END'
#!/usr/bin/env bash
package=${PWD#"$COST_DIR/varve/"}
out=$COST_DIR/packages/${package//\//_}
TIMEFORMAT='%U %S %R'
{ time "$@" -test.cpuprofile="$out.pprof" 2>&1; } 2>"$out.time"
END
# go-test takes the place of go in `make test`. The action graph has the CPU time of the compiler and the linker.
cat >../go-test <<'END'
#!/usr/bin/env bash
shift
exec go test -v -exec "$COST_DIR/run-test" -debug-actiongraph "$COST_DIR/actions.json" "$@"
END
chmod +x ../run-test ../go-test

{ time make build >../build.log 2>&1; } 2>../build.time
{ time make test GO=../go-test >../test.log 2>&1; } 2>../test.time

cd ..
python3 - <<'END'
import json
from pathlib import Path

def cpu(path):
    user, system, _ = path.read_text().split()
    return float(user) + float(system)

def tool_cpu(mode):
    actions = json.loads(Path("actions.json").read_text())
    return sum(a.get("CmdUser", 0) + a.get("CmdSys", 0) for a in actions if a["Mode"] == mode) / 1e9

packages = {path.stem.replace("_", "/"): cpu(path) for path in Path("packages").glob("*.time")}
rows = [
    ("make build", cpu(Path("build.time"))),
    ("make test", cpu(Path("test.time"))),
    ("  compiling", tool_cpu("build")),
    ("  linking", tool_cpu("link")),
    ("  running", sum(packages.values())),
]
for name in sorted(packages, key=packages.get, reverse=True)[:20]:
    rows.append(("    " + name, packages[name]))
for name, seconds in rows:
    print(f"{name:28}{seconds:6.0f} CPU-seconds")
END
