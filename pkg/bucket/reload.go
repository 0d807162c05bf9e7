package bucket

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
)

// Reload makes further requests use a new configuration of the same bucket, for example with another key. It first
// passes a client with that configuration to verify. After any error, the previous configuration stays in effect.
//
// The client must come from Open, and calls must not overlap.
func (c *Client) Reload(ctx context.Context, data []byte, verify func(*Client) error) error {
	cfg, err := parseConfig(data)
	if err != nil {
		return fmt.Errorf("parse bucket configuration: %w", err)
	}
	if setting := c.config.movedBy(cfg); setting != "" {
		return fmt.Errorf("%s has changed, which may select another bucket; change it back, or restart Varve", setting)
	}
	if bytes.Equal(cfg.provider, c.config.provider) {
		return nil
	}
	next, err := Open(ctx, data)
	if err != nil {
		return err
	}
	if err := verify(next); err != nil {
		_ = next.Close()
		return err
	}
	// The previous provider is not closed, because requests may still be using it.
	c.watched.provider.Store(next.watched.provider.Load())
	c.config = cfg
	return nil
}

// movedBy returns a setting that locates the bucket and differs in next, or "" if there is none.
func (c *config) movedBy(next *config) string {
	switch {
	case c.kind != next.kind:
		return "type"
	case c.prefix != next.prefix:
		return "prefix"
	case !slices.Equal(c.azureAddress, next.azureAddress):
		return "the account or endpoint in storage_connection_string"
	}
	for _, key := range publicKeys {
		if c.public[key] != next.public[key] {
			return key
		}
	}
	return ""
}

// azureAddress returns the sorted parts of a connection string, without its credentials.
func azureAddress(connection string) []string {
	parts := strings.FieldsFunc(strings.TrimSpace(connection), func(r rune) bool { return r == ';' })
	slices.Sort(parts)
	return slices.DeleteFunc(parts, func(part string) bool {
		return strings.HasPrefix(part, "AccountKey=") || strings.HasPrefix(part, "SharedAccessSignature=")
	})
}
