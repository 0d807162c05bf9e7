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

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/tenant"
)

//go:embed thanos.yaml
var thanosQueries []byte

type thanosFlags struct {
	Thanos     string            `name:"thanos" required:"" type:"existingfile" help:"Path to the Thanos binary."`
	Target     string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Prometheus string            `name:"prometheus" default:"benchmarks/targets/prometheus-3.yaml" help:"Prometheus target file, for the reference results."`
	Bin        map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	GPUs       int               `name:"gpus" default:"64" help:"GPUs, rounded up to whole nodes of four."`
	End        string            `name:"end" default:"midnight" help:"End of the four weeks: midnight, or a UTC midnight in RFC 3339."`
	Dir        string            `name:"dir" required:"" type:"path" help:"Data directory. Existing data is reused."`
}

func (f *thanosFlags) prometheusDir() string { return filepath.Join(f.Dir, "prometheus") }

// The data is written as two-week blocks, the largest that Thanos creates. Only blocks of ten days or more get 1h data.
const (
	thanosBlockDuration = 14 * dayLength
	numThanosBlocks     = 2
)

// variants lists the store and max_source_resolution combinations to query. The first is the reference.
var variants = []string{"Prometheus", "Thanos 0s", "Thanos 5m", "Thanos 1h", "Thanos auto", "Varve 0s", "Varve auto"}

// thanos compares query cost and accuracy on Prometheus, Thanos and Varve, using identical data.
func thanos(ctx context.Context, f thanosFlags, stdout, stderr io.Writer) (err error) {
	end, err := parseEnd(f.End, time.Now())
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
	stores := map[string]deployment{}
	defer func() {
		for _, d := range stores {
			err = errors.Join(err, d.stop())
		}
	}()
	for name, start := range map[string]func(context.Context, thanosFlags) (deployment, error){
		"Prometheus": startPrometheus, "Thanos": startThanos, "Varve": startVarve,
	} {
		if stores[name], err = start(ctx, f); err != nil {
			return err
		}
	}
	l := &load{from: end.Add(-numThanosBlocks * thanosBlockDuration).UnixMilli(), to: end.UnixMilli()}
	table, err := compare(ctx, l, queries, stores, stderr)
	if err != nil {
		return err
	}
	m := machine()
	_, err = fmt.Fprintf(stdout, "%s. %d × %s, Linux %s. %d GPUs, four weeks up to %s.\n\n%s",
		time.Now().UTC().Format("2006-01-02"), m.CPUs, m.CPU, m.Kernel, f.GPUs, end.Format(time.RFC3339), table)
	return err
}

// fillThanos writes TSDB blocks for Prometheus, uploads and downsamples them with Thanos, and imports them into Varve.
func fillThanos(ctx context.Context, f thanosFlags, end time.Time, stderr io.Writer) error {
	varve, err := readTarget(f.Target, f.Bin)
	if err != nil {
		return err
	}
	blocks, bucket := filepath.Join(f.prometheusDir(), "data"), filepath.Join(f.Dir, "thanos.yml")
	if err := os.MkdirAll(blocks, 0o777); err != nil {
		return err
	}
	config := fmt.Sprintf("type: FILESYSTEM\nconfig: {directory: %q}\n", filepath.Join(f.Dir, "bucket"))
	if err := os.WriteFile(bucket, []byte(config), 0o666); err != nil {
		return err
	}
	if err := writeThanosInput(blocks, f.GPUs, end); err != nil {
		return err
	}
	for _, command := range [][]string{
		{f.Thanos, "tools", "bucket", "upload-blocks", "--objstore.config-file=" + bucket, "--path=" + blocks,
			// Thanos requires an external label; the series already have this one.
			`--label=prometheus="monitoring/k8s"`},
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

// writeThanosInput writes TSDB blocks with a 30 s scrape interval.
func writeThanosInput(dir string, gpus int, end time.Time) error {
	const perNode = 4
	fl, err := plainFleet(1, []string{
		"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_POWER_VIOLATION", "DCGM_FI_DEV_FB_FREE",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
	}, 30*time.Second, (gpus+perNode-1)/perNode, perNode)
	if err != nil {
		return err
	}
	for i := range numThanosBlocks {
		to := end.Add(-time.Duration(i) * thanosBlockDuration)
		tr := block.TimeRange{From: to.Add(-thanosBlockDuration).UnixMilli(), To: to.UnixMilli()}
		if _, err := writeTSDBBlock(dir, tr, scrape(fl, tr.From, tr.To)); err != nil {
			return fmt.Errorf("write block %d of %d: %w", i+1, numThanosBlocks, err)
		}
	}
	return nil
}

// deployment holds a store's processes. The first one serves queries.
type deployment []*instance

func (d deployment) cpu() (total time.Duration, err error) {
	for _, p := range d {
		used, err := p.cpu()
		if err != nil {
			return 0, err
		}
		total += used
	}
	return total, nil
}

func (d deployment) stop() (err error) {
	for _, p := range d {
		err = errors.Join(err, p.stop(time.Minute))
	}
	return err
}

func startPrometheus(ctx context.Context, f thanosFlags) (deployment, error) {
	p, err := startInDir(ctx, yearFlags{Target: f.Prometheus, Bin: f.Bin, Dir: f.prometheusDir()})
	if err != nil {
		return nil, err
	}
	return deployment{p}, nil
}

// startVarve starts Varve, waits for downsampling to finish, and restarts it.
func startVarve(ctx context.Context, f thanosFlags) (deployment, error) {
	p, err := startInDir(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: f.Dir})
	if err != nil {
		return nil, err
	}
	if _, err := p.waitIdle(ctx, historyFlags{IdlePeriod: 8 * time.Second, SettleTimeout: 30 * time.Minute}); err != nil {
		return deployment{p}, err
	}
	return deployment{p}, p.restart(ctx)
}

// startThanos starts a querier and a store gateway with their default settings.
func startThanos(ctx context.Context, f thanosFlags) (d deployment, err error) {
	ports, err := freePorts()
	if err != nil {
		return nil, err
	}
	addr := func(i int) string { return fmt.Sprintf("127.0.0.1:%d", ports[i]) }
	for i, args := range [][]string{
		{"query", "--endpoint=" + addr(3)}, // the store gateway's gRPC address
		{"store", "--data-dir=" + filepath.Join(f.Dir, "store"),
			"--objstore.config-file=" + filepath.Join(f.Dir, "thanos.yml")},
	} {
		httpAddr := addr(2 * i)
		t := &target{
			Name: "thanos-" + args[0], Binary: f.Thanos,
			QueryURL: "http://" + httpAddr, ReadyURL: "http://" + httpAddr + "/-/ready",
			Args: append(args, "--http-address="+httpAddr, "--grpc-address="+addr(2*i+1)),
		}
		dir := filepath.Join(f.Dir, t.Name)
		if err := os.MkdirAll(dir, 0o777); err != nil {
			return d, err
		}
		p, err := startProcess(ctx, t, dir, "", time.Minute)
		if err != nil {
			return d, err
		}
		d = append(d, &instance{process: p, dir: dir})
	}
	return d, sleep(ctx, 15*time.Second) // The querier discovers stores every 5 s.
}

// measureQuery runs q three times and returns the lowest CPU time.
func (d deployment) measureQuery(
	ctx context.Context, l *load, q *query, resolution string,
) (resp response, minCPU time.Duration, err error) {
	client := &http.Client{Timeout: 10 * time.Minute}
	defer client.CloseIdleConnections()
	path, v := q.urlFor(l, 0)
	v.Set("max_source_resolution", resolution)
	minCPU = math.MaxInt64
	for range 3 {
		before, err := d.cpu()
		if err != nil {
			return resp, 0, err
		}
		if resp, err = doQuery(ctx, client, d[0].target.QueryURL, path, v); err != nil {
			return resp, 0, fmt.Errorf("%s, query %q: %w", d[0].target.Name, q.Name, err)
		}
		after, err := d.cpu()
		if err != nil {
			return resp, 0, err
		}
		minCPU = min(minCPU, after-before)
	}
	return resp, minCPU, nil
}

// compare runs every query on every variant and returns Markdown tables of CPU time and relative error.
func compare(
	ctx context.Context, l *load, queries []query, stores map[string]deployment, stderr io.Writer,
) (string, error) {
	var cpuTable, errTable strings.Builder
	fmt.Fprintf(&cpuTable, "| CPU, ms | %s |", strings.Join(variants, " | "))
	fmt.Fprintf(&errTable, "| relative error: median / max | %s |", strings.Join(variants[1:], " | "))
	cpuTable.WriteString("\n| --- |" + strings.Repeat(" ---: |", len(variants)))
	errTable.WriteString("\n| --- |" + strings.Repeat(" ---: |", len(variants)-1))
	for _, q := range queries {
		fmt.Fprintf(&cpuTable, "\n| %s |", q.Name)
		fmt.Fprintf(&errTable, "\n| %s |", q.Name)
		var reference map[string]float64
		for i, variant := range variants {
			store, resolution, _ := strings.Cut(variant, " ")
			resp, used, err := stores[store].measureQuery(ctx, l, &q, resolution)
			if err != nil {
				return "", err
			}
			got, err := parseValues(resp.Body)
			if err != nil {
				return "", fmt.Errorf("%s, query %q: %w", variant, q.Name, err)
			}
			fmt.Fprintf(&cpuTable, " %.0f |", ms(used))
			if i == 0 {
				reference = got
			} else {
				fmt.Fprintf(&errTable, " %s%s |", formatError(reference, got), annotationSuffix(resp.Body))
			}
			fmt.Fprintf(stderr, "%s, %s: %v\n", q.Name, variant, used)
		}
	}
	return cpuTable.String() + "\n\n" + errTable.String() + "\n", nil
}

// formatError formats the median and maximum relative error of got, and the fractions of missing and extra values.
func formatError(reference, got map[string]float64) string {
	var relErrs []float64
	maxErr := 0.0
	for k, want := range reference {
		v, ok := got[k]
		if !ok {
			continue
		}
		relErr := math.Abs(v-want) / math.Abs(want)
		if v == want || relErr < 1e-9 {
			relErr = 0
		}
		relErrs, maxErr = append(relErrs, relErr), max(maxErr, relErr)
	}
	text := "0"
	if maxErr > 0 {
		text = formatPercent(median(relErrs)) + " / " + formatPercent(maxErr)
	}
	if n := len(reference) - len(relErrs); n > 0 {
		text += fmt.Sprintf(", %s missing", formatPercent(float64(n)/float64(len(reference))))
	}
	if n := len(got) - len(relErrs); n > 0 {
		text += fmt.Sprintf(", %s extra", formatPercent(float64(n)/float64(len(reference))))
	}
	return text
}

func formatPercent(v float64) string {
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

// annotationSuffix returns ", annotated" if the response has a warning or info other than "might not be a counter".
func annotationSuffix(body []byte) string {
	var d struct{ Warnings, Infos []string }
	_ = json.Unmarshal(body, &d) // already validated by parseValues
	for _, annotation := range append(d.Warnings, d.Infos...) {
		if !strings.Contains(annotation, "might not be a counter") {
			return ", annotated"
		}
	}
	return ""
}
