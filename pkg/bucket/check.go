package bucket

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"go.yaml.in/yaml/v3"
	"golang.org/x/sys/unix"
)

// Check returns the errors of Open that it can find without sending a request or changing a file. If the bucket is a
// directory, it also calls inspect, which must only read.
func Check(ctx context.Context, data []byte, inspect func(*Client) error) error {
	cfg, err := parseConfig(data)
	if err != nil {
		return err
	}
	if cfg.kind == "FILESYSTEM" {
		return checkDir(cfg.localDir(), inspect)
	}
	if cfg.provider, err = offline(cfg.kind, cfg.provider); err != nil {
		return cfg.redact(err)
	}
	client, err := openProvider(ctx, cfg, withProgress)
	if err != nil {
		return err
	}
	return client.Close()
}

// DirOf returns the directory that a configuration selects, or "" if it selects an object store or is invalid.
func DirOf(data []byte) string {
	cfg, err := parseConfig(data)
	if err != nil || cfg.kind != "FILESYSTEM" {
		return ""
	}
	return cfg.localDir()
}

// offline rewrites a provider's YAML settings, so that opening it sends no requests.
func offline(kind string, provider []byte) ([]byte, error) {
	var settings map[string]yaml.Node
	if err := yaml.Unmarshal(provider, &settings); err != nil || settings == nil {
		return provider, err
	}
	switch {
	case kind == "AZURE":
		settings["storage_create_container"] = yaml.Node{Kind: yaml.ScalarNode, Value: "false"}
	case kind == "GCS" && settings["service_account"].Value == "" && os.Getenv("GOOGLE_APPLICATION_CREDENTIALS") == "":
		// A placeholder keeps the client from asking the metadata server for credentials.
		settings["service_account"] = yaml.Node{Kind: yaml.ScalarNode, Value: `{"type": "authorized_user"}`}
	default:
		return provider, nil
	}
	return yaml.Marshal(settings)
}

// checkDir checks that a filesystem bucket exists, or can be created.
func checkDir(dir string, inspect func(*Client) error) error {
	// Unlike OpenDir, this creates nothing. Without dirBucket.opened, objects in a missing directory are simply not
	// found.
	if err := inspect(newClient(&dirBucket{dir: dir}, dir)); err != nil {
		return err
	}
	// With the suffix, Stat fails if dir is a regular file.
	if _, err := os.Stat(dir + "/."); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	// The directory is missing. It can be created if its closest existing ancestor is writable.
	for ; ; dir = filepath.Dir(dir) {
		err := unix.Access(dir, unix.W_OK)
		if err == nil {
			return nil
		}
		if !errors.Is(err, fs.ErrNotExist) || dir == filepath.Dir(dir) {
			return fmt.Errorf("write to %s: %w", dir, err)
		}
	}
}
