// Package cli holds what the server and the client commands share: their environment and common flags.
package cli

import (
	"context"
	"io"
	"time"
)

// Env holds the context, output streams and clock that are passed to a command's Run method.
type Env struct {
	Ctx            context.Context
	Stdout, Stderr io.Writer
	Now            func() time.Time
}
