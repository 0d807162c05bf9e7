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

// Check returns the errors of Open and CheckIdentity that it can find without sending a request or changing a file.
func Check(ctx context.Context, data []byte, stateFile string) error {
	cfg, err := parseConfig(data)
	if err != nil {
		return err
	}
	if cfg.kind == "FILESYSTEM" {
		return checkDir(filepath.Join(cfg.public["directory"], filepath.FromSlash(cfg.prefix)), stateFile)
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

// offline changes the settings of a provider with which opening it would send requests.
func offline(kind string, provider []byte) ([]byte, error) {
	var settings map[string]yaml.Node
	if err := yaml.Unmarshal(provider, &settings); err != nil || settings == nil {
		return provider, err
	}
	switch {
	case kind == "AZURE":
		settings["storage_create_container"] = yaml.Node{Kind: yaml.ScalarNode, Value: "false"}
	case kind == "GCS" && settings["service_account"].Value == "" && os.Getenv("GOOGLE_APPLICATION_CREDENTIALS") == "":
		// The credentials may come from the metadata server.
		settings["service_account"] = yaml.Node{Kind: yaml.ScalarNode, Value: `{"type": "authorized_user"}`}
	default:
		return provider, nil
	}
	return yaml.Marshal(settings)
}

// checkDir checks that a filesystem bucket has the expected ID, or that it can be given one.
func checkDir(dir, stateFile string) error {
	if _, err := os.Stat(stateFile); err == nil {
		return (&Client{LocalDir: dir}).CheckIdentity(stateFile)
	}
	if id, err := readID(filepath.Join(dir, identityFile)); err != nil || id != "" {
		return err
	}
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
