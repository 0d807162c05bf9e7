package transport

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
)

// ParseKeys parses a gossip key file: one base64-encoded AES key of 16, 24 or 32 bytes per line, primary key first.
// Blank lines and # comments are ignored. Errors never include key material.
func ParseKeys(text []byte) ([][]byte, error) {
	var keys [][]byte
	n := 0
	for line := range strings.Lines(string(text)) {
		n++
		line, _, _ = strings.Cut(line, "#")
		line = strings.TrimSpace(line)
		if line == "" {
			continue
		}
		key, err := base64.StdEncoding.DecodeString(line)
		if err != nil {
			return nil, fmt.Errorf("gossip keys: line %d is not base64: %w", n, err) // err contains only an offset
		}
		switch len(key) {
		case 16, 24, 32:
			keys = append(keys, key)
		default:
			return nil, fmt.Errorf("gossip keys: line %d has a key of %d bytes: must be 16, 24 or 32", n, len(key))
		}
	}
	if len(keys) == 0 {
		// Do not silently fall back to plaintext.
		return nil, errors.New("gossip keys: no keys found")
	}
	return keys, nil
}
