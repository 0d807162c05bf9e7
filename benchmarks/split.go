package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

type splitFlags struct {
	Corpus   corpusFlags `embed:""`
	Queriers int         `name:"queriers" default:"4" help:"Number of queriers to compare with a single one."`
	Rounds   int         `name:"rounds" default:"3" help:"Measured runs of each query, after one to warm up."`
}

// splitCluster runs an ingester and queriers on a temporary copy of a corpus data set.
type splitCluster struct {
	corpusSession
	seed    string      // gossip address of the ingester
	members []*instance // the ingester, and then the queriers
}

// splitQueries prints the CPU time per process that queries take with one querier and with several.
func splitQueries(ctx context.Context, f splitFlags, sets []corpusData, stdout, stderr io.Writer) error {
	queries, err := readCorpus(f.Corpus.Sets, f.Corpus.Run)
	if err != nil {
		return err
	}
	if f.Corpus.Dir, err = filepath.Abs(f.Corpus.Dir); err != nil {
		return err
	}
	fmt.Fprint(stdout, "| range | query | 1 querier, CPU ms | each of ", f.Queriers, " queriers | ",
		"ingester, before and after | largest share | total |\n| --- | --- | ---: | ---: | ---: | ---: | ---: |\n")
	for _, d := range sets {
		ranges := slices.DeleteFunc(slices.Clone(d.Ranges), func(r string) bool {
			return !slices.Contains(f.Corpus.Ranges, r)
		})
		if len(ranges) == 0 {
			continue
		}
		if err := d.open(ctx, f.Corpus, filepath.Join(f.Corpus.Dir, d.Name), stderr); err != nil {
			return err
		}
		var requests []corpusRequest
		for _, name := range ranges {
			// Deduplication of the newest samples changes while the clock advances, so end before them.
			bound, err := d.requests(queries, name, d.End.Add(-time.Hour))
			if err != nil {
				return err
			}
			requests = append(requests, bound...)
		}
		c := &splitCluster{corpusSession: corpusSession{flags: f.Corpus, data: d, client: &http.Client{}}}
		if err := c.compare(ctx, f, requests, stdout); err != nil {
			return fmt.Errorf("data set %s: %w", d.Name, err)
		}
	}
	return nil
}

func (c *splitCluster) compare(ctx context.Context, f splitFlags, requests []corpusRequest, w io.Writer) (err error) {
	if c.dir, err = os.MkdirTemp(c.flags.Dir, "run-"); err != nil {
		return err
	}
	defer func() {
		for _, p := range c.members {
			p.kill()
		}
		err = errors.Join(err, c.close())
	}()
	home := filepath.Join(c.dir, "ingester-0")
	if err := copyData(home, filepath.Join(c.flags.Dir, c.data.Name, "varve")); err != nil {
		return err
	}
	config := "type: FILESYSTEM\nconfig:\n  directory: " + filepath.Join(home, "data", "bucket") + "\n"
	if err := os.WriteFile(filepath.Join(c.dir, "bucket.yaml"), []byte(config), 0o666); err != nil {
		return err
	}
	if err := errors.Join(c.add(ctx, "ingester"), c.add(ctx, "querier")); err != nil {
		return err
	}
	before, results := make([][]time.Duration, len(requests)), make([]*queryData, len(requests))
	for i, req := range requests {
		if before[i], results[i], err = c.measureAll(ctx, req, f.Rounds); err != nil {
			return err
		}
	}
	for range f.Queriers - 1 {
		if err := c.add(ctx, "querier"); err != nil {
			return err
		}
	}
	for i, req := range requests {
		after, result, err := c.measureAll(ctx, req, f.Rounds)
		if err != nil {
			return err
		}
		notes := checkResults([numStores]*queryData{varveStore: result, baselineStore: results[i]}, false)
		fmt.Fprintln(w, splitRow(req, before[i], after, notes))
	}
	return nil
}

// add starts a member and waits until it is ready, by which time the others know of it.
func (c *splitCluster) add(ctx context.Context, role string) error {
	ports, err := freePorts()
	if err != nil {
		return err
	}
	name, gossip := fmt.Sprint(role, "-", len(c.members)), fmt.Sprint("127.0.0.1:", ports[0])
	if c.seed == "" {
		c.seed = gossip
	}
	if err := os.MkdirAll(filepath.Join(c.dir, name), 0o777); err != nil {
		return err
	}
	p, err := c.data.startVarve(ctx, c.flags, c.flags.Bin["varve"], filepath.Join(c.dir, name),
		"--target="+role, "--node.name="+name, "--replication-factor=1", "--compactor.interval=24h",
		"--cluster.join="+c.seed, "--gossip.listen-address="+gossip, fmt.Sprint("--grpc.listen-address=127.0.0.1:", ports[1]),
		"--objstore.config-file="+filepath.Join(c.dir, "bucket.yaml"))
	if err == nil {
		c.members = append(c.members, p)
	}
	return err
}

// measureAll sends req to the first querier, and returns the mean CPU time of each member.
func (c *splitCluster) measureAll(
	ctx context.Context, req corpusRequest, rounds int,
) ([]time.Duration, *queryData, error) {
	cpu := make([]time.Duration, len(c.members))
	var body []byte
	for round := range rounds + 1 {
		var run cost
		if run, body = c.send(ctx, c.members[1], req, false); run.err != nil {
			return nil, nil, fmt.Errorf("query %q over %s: %w", req.Name, req.rangeName, run.err)
		}
		for i, p := range c.members {
			used, err := p.cpu()
			if err != nil {
				return nil, nil, err
			}
			switch round {
			case 0:
				cpu[i] = used
			case rounds:
				cpu[i] = (used - cpu[i]) / time.Duration(rounds)
			}
		}
	}
	result, err := parseResult(body)
	return cpu, result, err
}

// splitRow formats the CPU times of the members. The total includes the ingester, and the share does not.
func splitRow(req corpusRequest, before, after []time.Duration, notes []string) string {
	var each []string
	var queriers time.Duration
	for _, d := range after[1:] {
		each, queriers = append(each, fmt.Sprint(d.Milliseconds())), queriers+d
	}
	return fmt.Sprintf("| %s | %s | %d | %s | %d, %d | %.0f%% | %+.0f%% |",
		req.rangeName, strings.Join(append([]string{req.Name}, notes...), "; "), before[1].Milliseconds(),
		strings.Join(each, ", "), before[0].Milliseconds(), after[0].Milliseconds(),
		100*slices.Max(after[1:]).Seconds()/queriers.Seconds(),
		100*((after[0]+queriers).Seconds()/(before[0]+before[1]).Seconds()-1))
}
