package main

import (
	"fmt"
	"io"
	"time"
)

type failuresCommand struct {
	fleetFlags `embed:""`
	From       string `default:"-14d" help:"Start of the range: now, an offset such as -14d, or RFC 3339."`
	To         string `default:"now" help:"End of the range."`
}

// Run prints one line per failure.
func (c *failuresCommand) Run(stdout io.Writer) error {
	now := time.Now()
	f, err := c.build(now)
	if err != nil {
		return err
	}
	from, err := parseTime(c.From, now)
	if err != nil {
		return fmt.Errorf("--from: %w", err)
	}
	to, err := parseTime(c.To, now)
	if err != nil {
		return fmt.Errorf("--to: %w", err)
	}
	for _, failure := range f.Failures(from.UnixMilli(), to.UnixMilli()) {
		fmt.Fprintf(stdout, "%s %s %s gpu=%d kind=%s xid=%d\n",
			formatMillis(failure.At), formatMillis(failure.Until), failure.Node, failure.GPU, failure.Kind, failure.XID)
	}
	return nil
}
