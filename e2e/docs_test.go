package e2e

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestDocumentedCommands runs the sh blocks of some pages from top to bottom, except those that follow a line such as
// <!-- needs: Kubernetes -->. Each command runs in a shell of its own, and must succeed.
// TestDocumentedCommandsParse in cmd/varve covers the other blocks.
func TestDocumentedCommands(t *testing.T) {
	t.Parallel()
	now := time.Now().UTC()
	// Each function provides what its page assumes.
	for page, setUp := range map[string]func(*reader){
		"README.md":                      setUpTrial,
		"docs/guides/getting-started.md": setUpGettingStarted,
		"docs/guides/jobs.md":            (*reader).startWithHistory,
		"docs/guides/failures.md":        setUpFailures,
		"docs/guides/capacity.md":        setUpBilling,
		"docs/guides/limits.md":          setUpLimits,
		"docs/guides/recovery.md":        setUpRecovery,
		"docs/guides/migrating.md":       setUpMigrating,
	} {
		t.Run(filepath.Base(page), func(t *testing.T) {
			t.Parallel()
			r := newReader(t, page, now)
			setUp(r)

			commands := shellCommands(r.page)
			require.NotEmpty(t, commands)
			for key := range r.before {
				require.Contains(t, strings.Join(commands, "\n"), key, "the page has lost a command")
			}
			for _, command := range commands {
				t.Log(command)
				r.follow(command)
			}
		})
	}
}

// startWithHistory starts a server, and waits until its ledger has the history of one GPU.
func (r *reader) startWithHistory() {
	r.mustRun("varve import --config.file=varve.yaml " + filepath.Dir(r.writeHistory(exampleGPU("n2"))))
	r.follow("varve --config.file=varve.yaml")
	r.waitLedger("--range=100d --end=-1d")
}

// setUpTrial is for the pages that start with an empty directory, and report on what they import from Prometheus.
func setUpTrial(r *reader) {
	r.startPrometheus()
	waitForImportedGPU := func(command string) string {
		r.waitLedger("--range=14d --end=-1d")
		return command
	}
	r.before = map[string]func(string) string{"capacity --range=14d": waitForImportedGPU}
}

func setUpGettingStarted(r *reader) {
	r.write("varve.yaml", r.yamlBlock("storage:"))
	r.write("test.yml", r.yamlBlock("VarveTest"))
	r.mustRun("mkdir rules")
	sendCurrentSamples := func(command string) string {
		r.sendHour(exampleGPU("n2"), time.Now().Add(-59*time.Minute))
		return command
	}
	r.before = map[string]func(string) string{"gpu doctor": sendCurrentSamples}
	r.startWithHistory()
}

func setUpFailures(r *reader) {
	sendRecentSamples := func(command string) string { // An import of blocks leaves out today.
		r.sendHour(exampleGPU("n2"), time.Now().Add(-5*time.Hour))
		r.waitLedger("--start=-5h --end=-3h")
		return command
	}
	r.before = map[string]func(string) string{"--start=-5h": sendRecentSamples}
	r.startWithHistory()
}

func setUpBilling(r *reader) {
	r.write("prices.yaml", r.yamlBlock("price:"))
	r.write("varve.yaml", "capacity: {prices-file: prices.yaml}")
	r.startWithHistory()
}

func setUpLimits(r *reader) {
	r.write("limits.yaml", r.yamlBlock("tenants:"))
	// varve usage refuses a time that is longer than its record of reads.
	r.write("data/bucket/__varve__/reads/anonymous/old.json",
		fmt.Sprintf(`{"started": %d, "saved": %d}`, r.now.AddDate(-1, 0, 0).Unix(), r.now.Unix()))
	r.startWithHistory()
}

func setUpMigrating(r *reader) {
	setUpTrial(r)
	r.write("rules/up.yml", "groups: [{name: up, rules: [{record: job:up:sum, expr: sum by (job) (up)}]}]")
	copyBlock := func(block, dir string) {
		require.NoError(r.t, os.CopyFS(filepath.Join(r.dir, dir, filepath.Base(block)), os.DirFS(block)))
	}
	copyBlock(r.writeHistory(exampleGPU("local")), "var/lib/prometheus/data")
	copyBlock(r.writeHistory(exampleGPU("mimir")), "mimir/team-a")
	r.writeBucketConfig("mimir-bucket.yml", "mimir")

	// The bucket of thanos_fixture_test.go has fixed dates, so --start=-30d would soon miss it.
	block := r.writeHistory(labels.NewBuilder(exampleGPU("thanos")).Set("cluster", "eu").Labels())
	meta, err := bucket.ReadMetaFile(block)
	require.NoError(r.t, err)
	meta.Thanos.Labels = map[string]string{"replica": "a"}
	require.NoError(r.t, bucket.WriteMeta(meta, block))
	copyBlock(block, "thanos")
	r.writeBucketConfig("thanos-bucket.yml", "thanos")
}

func setUpRecovery(r *reader) {
	r.write("varve.yaml", r.yamlBlock("objstore:"))
	r.writeBucketConfig("etc/varve/bucket.yml", "bucket")
	r.writeBucketConfig("bucket.yml", "bucket")
	r.writeBucketConfig("backup.yml", "mnt/backup")
	up := labels.FromStrings("__name__", "up", "job", "dcgm")
	history := filepath.Dir(r.writeHistory(up))
	for _, tenant := range []string{"fleet", "acme"} {
		r.mustRun("varve import --config.file=varve.yaml --tenant=" + tenant + " " + history)
	}
	r.startWithHistory()

	// The guide treats one mishap after another. These functions cause each, and fill in the IDs that result.
	withDeletion := func(command string) string {
		fleet := r.server().withTenant("fleet")
		fleet.requirePost(204, `/api/v1/admin/tsdb/delete_series?match[]={job="dcgm"}`, "")
		return strings.Replace(command, " 412", " "+fleet.waitOperation(catalog.KindDeletion, "undoable"), 1)
	}
	undeleteTenant := func(command string) string {
		id := r.server().withTenant("acme").waitOperation(catalog.KindTenantDeletion, "undoable")
		r.mustRun("varve bucket undo --config.file=varve.yaml --tenant=acme " + id)
		return command
	}
	withOldestBackup := func(command string) string {
		id := r.find(`(?m)^(\d+) `, r.mustRun(r.localize("varve bucket backups /mnt/backup")))
		return strings.Replace(command, "=41", "="+id, 1)
	}
	r.before = map[string]func(string) string{
		"bucket undo":          withDeletion,
		"bucket erase":         withDeletion,
		"bucket delete-tenant": undeleteTenant, // The guide has just shown the same with curl.
		"--alert-after":        undeleteTenant, // A later example restores the tenant from a backup.
		"--delete=41":          withOldestBackup,
		"--backup=41":          withOldestBackup,
		"--installation.take-over": func(command string) string {
			r.sendHour(up, time.Now().Add(-time.Hour)) // A later example rescues these samples.
			r.server().interrupt()
			// The command uses ./data as its new disk.
			r.mustRun(r.localize("mv /var/lib/varve /var/lib/varve-old && mkdir data && ln -s $PWD/data /var/lib/varve"))
			exampleFlag := r.find(`(--installation.take-over=\S+)`, command)
			withoutFlag := strings.Replace(command, exampleFlag, "", 1)
			realFlag := r.demandedFlag(r.asServer(withoutFlag), "--installation.take-over")
			return strings.Replace(command, exampleFlag, realFlag, 1)
		},
		"restore rescue-1/bucket": func(command string) string {
			return command + " " + r.demandedFlag(command, "--source-installation")
		},
	}
}

var (
	shellBlock = regexp.MustCompile("(?s)(<!-- needs: [^\n]+ -->\\s*)?```sh\n(.*?)```")
	comment    = regexp.MustCompile(`(?m)(^| +)# .*$`)
	lineJoint  = regexp.MustCompile(`\\\n\s*|(&&|\|)\n\s*`)
)

// shellCommands returns the commands in the unmarked sh blocks of a page, each on one line and without its comment.
func shellCommands(page string) (commands []string) {
	for _, m := range shellBlock.FindAllStringSubmatch(page, -1) {
		if isMarked := m[1] != ""; isMarked {
			continue
		}
		for line := range strings.Lines(lineJoint.ReplaceAllString(comment.ReplaceAllString(m[2], ""), "$1 ")) {
			if command := strings.TrimSpace(line); command != "" {
				commands = append(commands, command)
			}
		}
	}
	return commands
}

func TestShellCommands(t *testing.T) {
	page := "```sh\na # Comment.\n# Comment.\nb \\\n  c\n```\n\n<!-- needs: make -->\n```sh\nmake\n```\n" +
		"1. Step\n\n   ```sh\n   d &&\n     e\n   ```\n\n```text\nf\n```\n"
	require.Equal(t, []string{"a", "b  c", "d && e"}, shellCommands(page))
}

// reader follows a page of the documentation in a temporary directory.
type reader struct {
	t    *testing.T
	dir  string
	now  time.Time
	page string // After localize.

	addresses map[string]string  // The free address that stands for each one in the page.
	servers   map[string]*server // By their real address.
	// before has functions that prepare for the commands that contain their key, and return the command to run.
	before map[string]func(command string) string
}

const defaultAddress = "127.0.0.1:9433"

func newReader(t *testing.T, page string, now time.Time) *reader {
	text, err := os.ReadFile(filepath.Join("..", page))
	require.NoError(t, err)
	r := &reader{t: t, dir: t.TempDir(), now: now, addresses: map[string]string{}, servers: map[string]*server{}}
	r.page = r.localize(string(text))
	require.NoError(t, os.Symlink(binDir, filepath.Join(r.dir, "bin")))
	r.write("varve.yaml", "storage: {path: data}")
	return r
}

var (
	hostAndPort  = regexp.MustCompile(`\b(127\.0\.0\.1|localhost|prometheus):\d+`)
	absolutePath = regexp.MustCompile(`([ =])(/(?:etc|mnt|opt|run|srv|tmp|var)/)`)
	monthOf2026  = regexp.MustCompile(`\b2026-\d\d\b`)
)

// localize moves addresses to free ports, absolute paths into r.dir, and dates so that December 2026 is last month.
func (r *reader) localize(text string) string {
	text = hostAndPort.ReplaceAllStringFunc(text, func(address string) string {
		address = strings.Replace(address, "localhost", "127.0.0.1", 1)
		if r.addresses[address] == "" {
			r.addresses[address] = freeAddress(r.t)
		}
		return r.addresses[address]
	})
	text = monthOf2026.ReplaceAllStringFunc(text, func(month string) string {
		n, _ := strconv.Atoi(month[len("2026-"):])
		return time.Date(r.now.Year(), r.now.Month()+time.Month(n-13), 1, 0, 0, 0, 0, time.UTC).Format("2006-01")
	})
	return absolutePath.ReplaceAllString(text, "${1}"+r.dir+"$2")
}

// serverCommand matches the start of a command line that runs a server.
var serverCommand = regexp.MustCompile(`(^|&& )((?:bin/)?varve(?: serve)?)( --|$)`)

// follow runs a command of the page. A server keeps running, and replaces any other at its address.
func (r *reader) follow(command string) {
	r.t.Helper()
	for key, prepare := range r.before {
		if strings.Contains(command, key) {
			command = prepare(command)
		}
	}
	if !serverCommand.MatchString(command) {
		r.mustRun(command)
		return
	}

	_, flags, _ := strings.Cut(command, "--web.listen-address=")
	address, _, _ := strings.Cut(flags, " ")
	address = cmp.Or(address, r.localize(defaultAddress))
	if old := r.servers[address]; old != nil && !old.exited() {
		old.interrupt()
	}
	s := &server{url: "http://" + address, process: startProcess(r.t, "bash", "-c", r.script(r.asServer(command)))}
	r.servers[address] = s
	s.waitReady()
}

// asServer makes a server receive the shell's signals, and gives it defaults that the command's own flags override.
func (r *reader) asServer(command string) string {
	// The ruler waits for one evaluation interval before it computes the ledger, but shorter intervals mean more steps.
	flags := "--web.listen-address=" + r.localize(defaultAddress) +
		" --bucket-store.sync-interval=500ms --rules.poll-interval=200ms --rules.evaluation-interval=10s"
	if strings.Contains(r.page, "--web.enable-admin-api") { // The page tells the reader to set it.
		flags += " --web.enable-admin-api"
	}
	return serverCommand.ReplaceAllString(command, "${1}exec $2 "+flags+"$3")
}

func (r *reader) server() *server { return r.servers[r.localize(defaultAddress)] }

// waitLedger waits until a report on a time range has figures, and none of them is provisional.
func (r *reader) waitLedger(timeRange string) {
	r.server().waitLog("recomputed the GPU model") // Reports are too expensive to poll from the start.
	waitFor(r.t, "the ledger has "+timeRange, func() bool {
		out, err := r.run("varve capacity --table=teams " + timeRange)
		return err == nil && strings.Contains(out, "\nrobotics,") && !strings.Contains(out, "provisional")
	})
}

func (r *reader) script(command string) string {
	return fmt.Sprintf(`set -eo pipefail
		cd %q
		export PATH=$PWD/bin:$PATH VARVE_URL=http://%s VARVE_TOKEN=%s
		curl() { command curl --fail-with-body --no-progress-meter --noproxy '*' "$@"; }
		less() { cat; }
		%s`, r.dir, r.localize(defaultAddress), clusterToken, command)
}

func (r *reader) run(command string) (string, error) {
	out, err := exec.Command("bash", "-c", r.script(command)).CombinedOutput()
	return string(out), err
}

func (r *reader) mustRun(command string) string {
	r.t.Helper()
	out, err := r.run(command)
	if err != nil {
		r.t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

// demandedFlag runs a command that must refuse, and returns the flag that it asks for, with its value.
func (r *reader) demandedFlag(command, flag string) string {
	r.t.Helper()
	p := startProcess(r.t, "bash", "-c", r.script(command))
	waitFor(r.t, command+" refuses", p.exited)
	return r.find("("+flag+`=[\w-]+)`, p.log.String())
}

// find returns what the first group of a pattern matches in text.
func (r *reader) find(pattern, text string) string {
	r.t.Helper()
	m := regexp.MustCompile(pattern).FindStringSubmatch(text)
	require.NotNil(r.t, m, "no %s in:\n%s", pattern, text)
	return m[1]
}

// yamlBlock returns the page's first YAML block that contains text.
func (r *reader) yamlBlock(text string) string {
	for _, block := range codeBlocks(r.page, "yaml") {
		if strings.Contains(block, text) {
			return block
		}
	}
	r.t.Fatalf("the page has no YAML block with %q", text)
	return ""
}

func (r *reader) write(name, content string) {
	path := filepath.Join(r.dir, name)
	require.NoError(r.t, os.MkdirAll(filepath.Dir(path), 0o777))
	require.NoError(r.t, os.WriteFile(path, []byte(content), 0o666))
}

func (r *reader) writeBucketConfig(name, dir string) {
	dir = filepath.Join(r.dir, dir)
	require.NoError(r.t, os.MkdirAll(dir, 0o777))
	r.write(name, fmt.Sprintf("{type: FILESYSTEM, config: {directory: %q}}", dir))
}

// startPrometheus starts a second Varve, which stands for http://prometheus:9090.
func (r *reader) startPrometheus() {
	dir := r.t.TempDir()
	runImport(r.t, "--storage.path="+dir, filepath.Dir(r.writeHistory(exampleGPU("prometheus"))))
	startVarveAt(r.t, r.localize("prometheus:9090"), dir)
}

// exampleGPU is the only GPU of a node, while it works for the job, team and user that the examples name.
func exampleGPU(node string) labels.Labels {
	return labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_UTIL", "cluster", "eu-1", "Hostname", node,
		"gpu", "0", "UUID", "GPU-"+node, "modelName", "NVIDIA H100 80GB HBM3",
		"hpc_job", "4711", "team", "robotics", "user", "ada")
}

// writeHistory writes a TSDB block with an hour of one series on each of the examples' dates, and three days ago.
func (r *reader) writeHistory(ls labels.Labels) (dir string) {
	date := func(text string) time.Time {
		day, err := time.Parse(time.DateOnly, r.localize(text))
		require.NoError(r.t, err)
		return day
	}
	recently := r.now.Truncate(24*time.Hour).AddDate(0, 0, -3)
	return blocktest.Write(r.t, func(app storage.AppenderV2) {
		for _, day := range []time.Time{date("2026-11-03"), date("2026-12-01"), recently} {
			for minute := range 60 {
				at := day.Add(time.Hour + time.Duration(minute)*time.Minute)
				_, err := app.Append(0, ls, 0, at.UnixMilli(), 90, nil, nil, storage.AppendV2Options{})
				require.NoError(r.t, err)
			}
		}
	})
}

// sendHour sends an hour of one series by remote write.
func (r *reader) sendHour(ls labels.Labels, start time.Time) {
	encoder := remotewrite.NewEncoder(remotewrite.Protocol1)
	encoder.Series(series.AppendLabels(nil, ls))
	for minute := range 60 {
		encoder.Sample(0, start.Add(time.Duration(minute)*time.Minute).UnixMilli(), 90)
	}
	r.server().writeWithRetry(remotewrite.Protocol1, encoder.Snappy())
}
