// Package cli holds what the server and the client commands share: their environment and common flags.
package cli

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/prometheus/common/model"
)

// Env holds the context, output streams and clock that are passed to a command's Run method.
type Env struct {
	Ctx            context.Context
	Stdout, Stderr io.Writer
	Now            func() time.Time
}

// ParseDuration accepts durations in Go's format and in Prometheus', which adds days, weeks and years.
func ParseDuration(text string) (time.Duration, error) {
	if d, err := time.ParseDuration(text); err == nil {
		return d, nil
	}
	d, err := model.ParseDuration(text)
	if err != nil {
		return 0, fmt.Errorf("invalid duration %q: expected a value such as 90s, 2h or 1d", text)
	}
	return time.Duration(d), nil
}
