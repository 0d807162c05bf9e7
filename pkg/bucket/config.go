package bucket

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7/pkg/s3utils"
	"github.com/thanos-io/objstore/providers/azure"
	"github.com/thanos-io/objstore/providers/filesystem"
	"github.com/thanos-io/objstore/providers/s3"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/secret"
)

// clientConfig is the Thanos objstore configuration format, with a provider-specific part of type C.
type clientConfig[C any] struct {
	Type   string `yaml:"type"` // FILESYSTEM, S3, GCS or AZURE
	Prefix string `yaml:"prefix"`
	Config C      `yaml:"config"`
}

func decodeConfig[C any](data []byte) (cfg clientConfig[C], err error) {
	file, err := input.ParseYAML(data)
	if err != nil {
		return cfg, err
	}
	err = file.Decode(&cfg)
	return cfg, err
}

// config is a validated configuration.
type config struct {
	kind, prefix string
	provider     []byte            // The provider-specific part, as YAML.
	public       map[string]string // The values of publicKeys.
	redactor     secret.Redactor   // Masks all other values.
	azureAddress []string          // Where a connection string points. It must not appear in messages.
}

// localDir returns the root of a filesystem bucket.
func (c *config) localDir() string {
	return filepath.Join(c.public["directory"], filepath.FromSlash(c.prefix))
}

// publicKeys are the provider keys whose values may appear in messages.
var publicKeys = []string{"bucket", "container", "directory", "endpoint", "region", "storage_account"}

// parseConfig validates a configuration. Its errors name lines but never quote them.
func parseConfig(data []byte) (*config, error) {
	doc, err := decodeConfig[yaml.Node](data)
	if err != nil {
		return nil, secret.YAMLError(err)
	}
	cfg := &config{kind: strings.ToUpper(doc.Type), prefix: strings.Trim(doc.Prefix, "/"), public: map[string]string{}}
	if strings.ContainsAny(cfg.prefix, " \n") {
		return nil, errors.New("prefix must not contain whitespace")
	}
	if !validDir(cfg.prefix) {
		return nil, errors.New(`prefix must not contain backslashes, or elements that are empty, "." or ".."`)
	}

	// The content of a YAML mapping alternates between keys and values.
	var secrets []string
	for pairs := doc.Config.Content; len(pairs) > 1; pairs = pairs[2:] {
		key, value := pairs[0].Value, pairs[1]
		if key == "storage_connection_string" {
			cfg.azureAddress = azureAddress(value.Value)
		}
		if !slices.Contains(publicKeys, key) {
			secrets = appendSecrets(secrets, value)
			continue
		}
		// Whitespace means that YAML has appended the next line, which may hold a secret, to the value.
		// "@" and "?" mark the parts of a URL that can hold credentials.
		if key != "directory" && strings.ContainsAny(value.Value, " \n@?") {
			return nil, fmt.Errorf("line %d: %s must not contain whitespace or credentials", value.Line, key)
		}
		cfg.public[key] = value.Value
	}
	cfg.redactor = secret.NewRedactor(secrets)

	// The providers parse their part themselves. Decoding it here first gives errors the line numbers of the file.
	switch cfg.kind {
	case "FILESYSTEM":
		err = validateFilesystemConfig(data, cfg.public["directory"])
	case "S3":
		err = validateS3Config(data, cfg.public["bucket"])
	case "GCS":
		err = validateGCSConfig(data)
	case "AZURE":
		_, err = decodeConfig[azure.Config](data)
		// Creating the container takes a request, which would keep the process from starting during an outage.
		setDefault(&doc.Config, "storage_create_container", "false")
	default:
		return nil, errors.New("type must be FILESYSTEM, S3, GCS or AZURE")
	}
	if err != nil {
		return cfg, cfg.redact(err)
	}
	cfg.provider, err = yaml.Marshal(&doc.Config)
	return cfg, cfg.redact(err)
}

func validateFilesystemConfig(data []byte, directory string) error {
	if _, err := decodeConfig[filesystem.Config](data); err != nil {
		return err
	}
	if directory == "" {
		return errors.New("config.directory is missing")
	}
	return nil
}

func validateS3Config(data []byte, bucketName string) error {
	if _, err := decodeConfig[s3.Config](data); err != nil {
		return err
	}
	return s3utils.CheckValidBucketName(bucketName) // The client would check it only with each request.
}

// redact removes secrets from an error that occurred while decoding or applying the configuration.
func (c *config) redact(err error) error {
	if err != nil && strings.HasPrefix(err.Error(), "yaml: ") {
		return secret.YAMLError(err)
	}
	return c.redactor.Redact(err)
}

// appendSecrets appends the values under n, and the parts of those that are connection strings or SAS tokens.
func appendSecrets(secrets []string, n *yaml.Node) []string {
	secrets = append(secrets, strings.TrimSpace(n.Value))
	secrets = append(secrets, strings.Split(n.Value, `"`)...) // The strings of a GCS key, which is JSON.
	for _, part := range strings.FieldsFunc(n.Value, func(r rune) bool { return r == ';' || r == '&' }) {
		_, value, _ := strings.Cut(part, "=")
		secrets = append(secrets, value)
	}
	for i, child := range n.Content {
		isKey := n.Kind == yaml.MappingNode && i%2 == 0
		if !isKey {
			secrets = appendSecrets(secrets, child)
		}
	}
	return secrets
}

func setDefault(mapping *yaml.Node, key, value string) {
	if !slices.ContainsFunc(mapping.Content, func(n *yaml.Node) bool { return n.Value == key }) {
		mapping.Content = append(mapping.Content,
			&yaml.Node{Kind: yaml.ScalarNode, Value: key}, &yaml.Node{Kind: yaml.ScalarNode, Value: value})
	}
}
