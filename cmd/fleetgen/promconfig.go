package main

import (
	"fmt"
	"io"
	"strings"
	"time"
)

type prometheusCommand struct {
	HAReplica    string        `default:"a" enum:"a,b" help:"HA replica to configure: ${enum}."`
	ServeURL     string        `default:"http://127.0.0.1:9500" help:"URL of 'fleetgen serve'."`
	FileSD       string        `name:"file-sd" placeholder:"FILE" help:"Use this file_sd file instead of HTTP service discovery."`
	HonorLabels  bool          `help:"Set honor_labels, which 'serve --convention=operator-honor' needs."`
	WriteURL     string        `default:"http://127.0.0.1:9433/api/v1/write" help:"Remote write URL; empty to disable."`
	Protocol     string        `default:"1.0" enum:"1.0,2.0" help:"Remote write protocol: ${enum}."`
	Tenant       string        `help:"Value of X-Scope-OrgID."`
	TokenFile    string        `type:"path" placeholder:"FILE" help:"File from which Prometheus reads its token."`
	Interval     time.Duration `default:"15s" help:"Scrape interval."`
	ReplicaLabel string        `default:"prometheus_replica" help:"External label that identifies the HA replica."`
}

// Run prints the configuration.
func (c *prometheusCommand) Run(stdout io.Writer) error {
	replica := 0
	if c.HAReplica == "b" {
		replica = 1
	}
	var b strings.Builder
	fmt.Fprintf(&b, "global:\n  scrape_interval: %s\n  scrape_timeout: %s\n",
		c.Interval, min(c.Interval, 10*time.Second))
	fmt.Fprintf(&b, "  external_labels:\n    prometheus: monitoring/k8s\n    %s: prometheus-k8s-%d\n",
		c.ReplicaLabel, replica)
	// The job, the path and all other target labels come from service discovery.
	b.WriteString("scrape_configs:\n  - job_name: fleet\n")
	if c.HonorLabels {
		b.WriteString("    honor_labels: true\n")
	}
	if c.FileSD != "" {
		fmt.Fprintf(&b, "    file_sd_configs:\n      - files: [%q]\n        refresh_interval: 30s\n", c.FileSD)
	} else {
		fmt.Fprintf(&b, "    http_sd_configs:\n      - url: %s/sd\n        refresh_interval: 30s\n",
			strings.TrimSuffix(c.ServeURL, "/"))
	}
	if c.WriteURL != "" {
		fmt.Fprintf(&b, "remote_write:\n  - url: %s\n", c.WriteURL)
		b.WriteString("    send_exemplars: true\n    send_native_histograms: true\n")
		if c.Protocol == "2.0" {
			b.WriteString("    protobuf_message: io.prometheus.write.v2.Request\n")
		}
		if c.Tenant != "" {
			fmt.Fprintf(&b, "    headers:\n      X-Scope-OrgID: %q\n", c.Tenant)
		}
		if c.TokenFile != "" {
			fmt.Fprintf(&b, "    authorization:\n      credentials_file: %q\n", c.TokenFile)
		}
		b.WriteString("    queue_config:\n      max_samples_per_send: 2000\n")
	}
	_, err := io.WriteString(stdout, b.String())
	return err
}
