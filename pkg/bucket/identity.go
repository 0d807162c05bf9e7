package bucket

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/varvedb/varve/pkg/disk"
)

// identityFile holds the random ID of a filesystem bucket. It stands in for the directory's path, which can differ
// between hosts.
const identityFile = ".varve-bucket"

// Identity returns a value that is the same for all clients of a bucket: the ID of a filesystem bucket, wherever it is
// mounted, or else Location. It sends no requests, so it cannot tell apart equal bucket names at different endpoints.
func (c *Client) Identity() (string, error) {
	if c.LocalDir == "" {
		return c.Location, nil
	}
	idFile := filepath.Join(c.LocalDir, identityFile)
	if id, err := readID(idFile); err != nil || id != "" {
		return id, err
	}
	return createIdentity(idFile)
}

// createIdentity assigns the bucket an ID and returns it. If another process wins the race, it returns that ID instead.
func createIdentity(idFile string) (string, error) {
	tmp := idFile + "-" + rand.Text()
	if err := disk.WriteFile(tmp, []byte(rand.Text())); err != nil {
		return "", err
	}
	defer os.Remove(tmp)
	// Unlike a rename, a link fails if the file exists, so the first ID stays.
	if err := os.Link(tmp, idFile); err != nil && !errors.Is(err, fs.ErrExist) {
		// Some file systems do not support hard links.
		if err := os.Rename(tmp, idFile); err != nil {
			return "", fmt.Errorf("write bucket ID: %w", err)
		}
	}
	return readID(idFile)
}

func readID(name string) (string, error) {
	content, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return strings.TrimSpace(string(content)), err
}
