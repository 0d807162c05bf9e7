package wire

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
)

// ParseKeys reads the gossip keys of a key file: AES keys of 16, 24 or 32 bytes in base64, one a
// line, the one to encrypt with first. Empty lines are skipped, and what follows a #. Errors name
// the line and never what stands in it.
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
			return nil, fmt.Errorf("gossip keys: line %d is not base64: %w", n, err) // names a position only
		}
		switch len(key) {
		case 16, 24, 32:
			keys = append(keys, key)
		default:
			return nil, fmt.Errorf("gossip keys: line %d has a key of %d bytes; 16, 24 or 32 are possible", n, len(key))
		}
	}
	if len(keys) == 0 {
		// None would mean gossip in plaintext, which nobody asks for with a key file.
		return nil, errors.New("gossip keys: no key among the lines")
	}
	return keys, nil
}
