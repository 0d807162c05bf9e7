package main

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/tenant"
)

//go:embed thanos.yaml
var thanosQueries []byte

type thanosFlags struct {
	Thanos     string            `name:"thanos" required:"" type:"existingfile" help:"Binary of Thanos."`
	Target     string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Target file of Varve."`
	Prometheus string            `name:"prometheus" default:"benchmarks/targets/prometheus-3.yaml" help:"Target file of Prometheus, whose answers count as right."`
	Bin        map[string]string `name:"bin" help:"Binary of a target: name=path."`
	GPUs       int               `name:"gpus" default:"64" help:"GPUs, rounded up to whole nodes of four."`
	End        string            `name:"end" default:"midnight" help:"End of the four weeks, a midnight (UTC): the last one, or a time as in RFC 3339."`
	Dir        string            `name:"dir" required:"" type:"path" help:"Folder of all three. If it has history, that is asked, and none is written."`
}

// prometheus is the folder of Prometheus.
func (f *thanosFlags) prometheus() string { return filepath.Join(f.Dir, "prometheus") }

// Thanos makes its 1h level of blocks of ten days or more. Its compactor leaves blocks of two weeks.
const (
	thanosBlock  = 14 * dayLength
	thanosBlocks = 2
)

// ways are whom questions are asked, and the coarsest level that may be read. The first one gives the right answers.
var ways = []string{"Prometheus", "Thanos 0s", "Thanos 5m", "Thanos 1h", "Thanos auto", "Varve 0s", "Varve auto"}

// thanos fills Prometheus, Thanos and Varve with the same blocks, and asks them the same.
func thanos(ctx context.Context, f thanosFlags, stdout, stderr io.Writer) (err error) {
	end, err := endOf(f.End, time.Now())
	if err != nil {
		return err
	}
	queries, err := parseQueries(thanosQueries)
	if err != nil {
		return err
	}
	if _, err := os.Stat(f.Dir); errors.Is(err, os.ErrNotExist) {
		if err := fillThanos(ctx, f, end, stderr); err != nil {
			return errors.Join(err, os.RemoveAll(f.Dir))
		}
	}
	stores := map[string]rival{}
	defer func() {
		for _, r := range stores {
			err = errors.Join(err, r.stop())
		}
	}()
	for name, start := range map[string]func(context.Context, thanosFlags) (rival, error){
		"Prometheus": startPrometheus, "Thanos": startThanos, "Varve": startVarve,
	} {
		if stores[name], err = start(ctx, f); err != nil {
			return err
		}
	}
	l := &load{from: end.Add(-thanosBlocks * thanosBlock).UnixMilli(), to: end.UnixMilli()}
	table, err := compare(ctx, l, queries, stores, stderr)
	if err != nil {
		return err
	}
	m := machine()
	_, err = fmt.Fprintf(stdout, "%s. %d × %s, Linux %s. %d GPUs, four weeks up to %s.\n\n%s",
		time.Now().UTC().Format("2006-01-02"), m.CPUs, m.CPU, m.Kernel, f.GPUs, end.Format(time.RFC3339), table)
	return err
}

// fillThanos writes Prometheus' blocks, uploads them for Thanos, has its compactor make levels of them, and imports
// them into Varve.
func fillThanos(ctx context.Context, f thanosFlags, end time.Time, stderr io.Writer) error {
	varve, err := readTarget(f.Target, f.Bin)
	if err != nil {
		return err
	}
	blocks, bucket := filepath.Join(f.prometheus(), "data"), filepath.Join(f.Dir, "thanos.yml")
	if err := os.MkdirAll(blocks, 0o777); err != nil {
		return err
	}
	config := fmt.Sprintf("type: FILESYSTEM\nconfig: {directory: %q}\n", filepath.Join(f.Dir, "bucket"))
	if err := os.WriteFile(bucket, []byte(config), 0o666); err != nil {
		return err
	}
	if err := writeBlocks(blocks, f.GPUs, end); err != nil {
		return err
	}
	for _, command := range [][]string{
		{f.Thanos, "tools", "bucket", "upload-blocks", "--objstore.config-file=" + bucket, "--path=" + blocks,
			`--label=prometheus="monitoring/k8s"`}, // which they have already: an external label is required
		{f.Thanos, "compact", "--objstore.config-file=" + bucket, "--data-dir=" + filepath.Join(f.Dir, "compact"),
			"--consistency-delay=0s", "--http-address=127.0.0.1:0"},
		{varve.Binary, "import", "--tenant=" + tenant.Default, "--storage.path=" + filepath.Join(f.Dir, "data"), bucket},
	} {
		c := exec.CommandContext(ctx, command[0], command[1:]...)
		c.Stdout, c.Stderr = stderr, stderr
		if err := c.Run(); err != nil {
			return fmt.Errorf("run %q: %w", command, err)
		}
	}
	return nil
}

// writeBlocks writes the samples of a fleet, one each 30 s.
func writeBlocks(dir string, gpus int, end time.Time) error {
	const perNode = 4
	fl, err := plainFleet(1, []string{
		"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_POWER_VIOLATION", "DCGM_FI_DEV_FB_FREE",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
	}, 30*time.Second, (gpus+perNode-1)/perNode, perNode)
	if err != nil {
		return err
	}
	for i := range thanosBlocks {
		to := end.Add(-time.Duration(i) * thanosBlock)
		of := days.Span{From: to.Add(-thanosBlock).UnixMilli(), To: to.UnixMilli()}
		if _, err := writeBlock(dir, of, scrape(fl, of.From, of.To)); err != nil {
			return fmt.Errorf("write block %d of %d: %w", i+1, thanosBlocks, err)
		}
	}
	return nil
}

// rival is a store: its processes, the first of which is asked.
type rival []*past

func (r rival) cpu() (all time.Duration, err error) {
	for _, p := range r {
		used, err := p.cpu()
		if err != nil {
			return 0, err
		}
		all += used
	}
	return all, nil
}

func (r rival) stop() (err error) {
	for _, p := range r {
		err = errors.Join(err, p.stop(time.Minute))
	}
	return err
}

func startPrometheus(ctx context.Context, f thanosFlags) (rival, error) {
	p, err := startYear(ctx, yearFlags{Target: f.Prometheus, Bin: f.Bin, Dir: f.prometheus()})
	if err != nil {
		return nil, err
	}
	return rival{p}, nil
}

// startVarve starts Varve, and once more when all levels are made.
func startVarve(ctx context.Context, f thanosFlags) (rival, error) {
	p, err := startYear(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: f.Dir})
	if err != nil {
		return nil, err
	}
	if _, err := p.rest(ctx, historyFlags{Quiet: 8 * time.Second, Settle: 30 * time.Minute}); err != nil {
		return rival{p}, err
	}
	return rival{p}, p.restart(ctx)
}

// startThanos starts a querier and a store gateway with their default settings.
func startThanos(ctx context.Context, f thanosFlags) (r rival, err error) {
	ports, err := freePorts()
	if err != nil {
		return nil, err
	}
	at := func(i int) string { return fmt.Sprintf("127.0.0.1:%d", ports[i]) }
	for i, args := range [][]string{
		{"query", "--endpoint=" + at(3)},
		{"store", "--data-dir=" + filepath.Join(f.Dir, "store"),
			"--objstore.config-file=" + filepath.Join(f.Dir, "thanos.yml")},
	} {
		http := at(2 * i)
		t := &target{
			Name: "thanos-" + args[0], Binary: f.Thanos, QueryURL: "http://" + http, ReadyURL: "http://" + http + "/-/ready",
			Args: append(args, "--http-address="+http, "--grpc-address="+at(2*i+1)),
		}
		dir := filepath.Join(f.Dir, t.Name)
		if err := os.MkdirAll(dir, 0o777); err != nil {
			return r, err
		}
		p, err := start(ctx, t, dir, "", time.Minute)
		if err != nil {
			return r, err
		}
		r = append(r, &past{process: p, dir: dir})
	}
	return r, pause(ctx, 15*time.Second) // the querier looks for stores each 5 s
}

// ask asks q three times, and returns the least CPU that it took.
func (r rival) ask(
	ctx context.Context, l *load, q *query, resolution string,
) (a answer, least time.Duration, err error) {
	client := &http.Client{Timeout: 10 * time.Minute}
	defer client.CloseIdleConnections()
	path, v := q.urlFor(l, 0)
	v.Set("max_source_resolution", resolution)
	least = math.MaxInt64
	for range 3 {
		before, err := r.cpu()
		if err != nil {
			return a, 0, err
		}
		if a, err = ask(ctx, client, r[0].t.QueryURL, path, v); err != nil {
			return a, 0, fmt.Errorf("%s, query %q: %w", r[0].t.Name, q.Name, err)
		}
		after, err := r.cpu()
		if err != nil {
			return a, 0, err
		}
		least = min(least, after-before)
	}
	return a, least, nil
}

// compare asks each question in all ways. It returns a table of what that cost, and one of how far off the answers are.
func compare(ctx context.Context, l *load, queries []query, stores map[string]rival, stderr io.Writer) (string, error) {
	var cpu, off strings.Builder
	cpu.WriteString("| CPU, ms |")
	off.WriteString("| off by: median / most |")
	fmt.Fprintf(&cpu, " %s |", strings.Join(ways, " | "))
	fmt.Fprintf(&off, " %s |", strings.Join(ways[1:], " | "))
	cpu.WriteString("\n| --- |" + strings.Repeat(" ---: |", len(ways)))
	off.WriteString("\n| --- |" + strings.Repeat(" ---: |", len(ways)-1))
	for _, q := range queries {
		fmt.Fprintf(&cpu, "\n| %s |", q.Name)
		fmt.Fprintf(&off, "\n| %s |", q.Name)
		var right map[string]float64
		for i, way := range ways {
			store, resolution, _ := strings.Cut(way, " ")
			a, used, err := stores[store].ask(ctx, l, &q, resolution)
			if err != nil {
				return "", err
			}
			got, err := values(a.Body)
			if err != nil {
				return "", fmt.Errorf("%s, query %q: %w", way, q.Name, err)
			}
			fmt.Fprintf(&cpu, " %.0f |", ms(used))
			if i == 0 {
				right = got
			} else {
				fmt.Fprintf(&off, " %s%s |", offBy(right, got), notes(a.Body))
			}
			fmt.Fprintf(stderr, "%s, %s: %v\n", q.Name, way, used)
		}
	}
	return cpu.String() + "\n\n" + off.String() + "\n", nil
}

// offBy tells how far values are from the right ones, relative to these, and how many there are that should not be, or
// are missing.
func offBy(right, got map[string]float64) string {
	var all []float64
	most := 0.0
	for k, want := range right {
		v, ok := got[k]
		if !ok {
			continue
		}
		off := math.Abs(v-want) / math.Abs(want)
		if v == want || off < 1e-9 {
			off = 0
		}
		all, most = append(all, off), max(most, off)
	}
	text := "0"
	if most > 0 {
		text = percent(median(all)) + " / " + percent(most)
	}
	if n := len(right) - len(all); n > 0 {
		text += fmt.Sprintf(", %s missing", percent(float64(n)/float64(len(right))))
	}
	if n := len(got) - len(all); n > 0 {
		text += fmt.Sprintf(", %s too many", percent(float64(n)/float64(len(right))))
	}
	return text
}

func percent(v float64) string {
	switch {
	case v == 0:
		return "0"
	case math.IsInf(v, 0):
		return "∞"
	case v < 0.1:
		return fmt.Sprintf("%.2g %%", 100*v)
	}
	return fmt.Sprintf("%.0f %%", 100*v)
}

// notes tells whether an answer says something about itself, other than that the name of a counter is unusual.
func notes(body []byte) string {
	var r struct{ Warnings, Infos []string }
	_ = json.Unmarshal(body, &r) // values has parsed it
	for _, note := range append(r.Warnings, r.Infos...) {
		if !strings.Contains(note, "might not be a counter") {
			return ", and says so"
		}
	}
	return ""
}
