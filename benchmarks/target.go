package main

import (
	"bytes"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// target describes a store to benchmark. Arguments, environment values, URLs and data paths may use the placeholders
// {{dir}} (the run's directory), {{cwd}} (the harness's working directory), and {{port}} or {{port1}} to {{port15}}
// (free ports).
type target struct {
	Name string `yaml:"name"`
	// Binary is a path or a name on PATH. The environment variable named by BinaryEnv overrides it, and --bin overrides
	// both.
	Binary    string `yaml:"binary"`
	BinaryEnv string `yaml:"binaryEnv"`
	// Version holds the arguments that make Binary print its version. VersionCommand is a full command to use instead.
	Version        []string          `yaml:"version"`
	VersionCommand []string          `yaml:"versionCommand"`
	Args           []string          `yaml:"args"`
	Env            map[string]string `yaml:"env"`

	WriteURL string `yaml:"writeURL"`
	QueryURL string `yaml:"queryURL"` // base URL, without /api/v1
	ReadyURL string `yaml:"readyURL"` // returns 200 when ready for writes and queries

	// ProfileURL is a pprof CPU profile endpoint.
	ProfileURL string `yaml:"profileURL"`

	Data    string   `yaml:"data"`    // directory measured for disk usage
	WALDirs []string `yaml:"walDirs"` // names of WAL directories under Data
	// Protocols lists the supported remote write versions.
	Protocols []int `yaml:"protocols"`
	// QueryParams are added to every query, for example to disable a result cache.
	QueryParams map[string]string `yaml:"queryParams"`

	History historyConfig `yaml:"history"`
}

// historyConfig holds a target's settings for the history benchmark.
type historyConfig struct {
	Args []string `yaml:"args"` // appended to target.Args
	// WriteArgs apply only to the write phase, so that compaction can be measured separately.
	WriteArgs  []string `yaml:"writeArgs"`
	MergeURL   string   `yaml:"mergeURL"` // triggers a full compaction
	MetricsURL string   `yaml:"metricsURL"`
	Busy       []string `yaml:"busy"` // metrics at MetricsURL that are 0 when the target is idle
	Data       string   `yaml:"data"` // long-term storage directory; defaults to target.Data
	// SampleDirs and IndexDirs name the directories under Data that the size benchmark counts for a peer.
	SampleDirs []string `yaml:"sampleDirs"`
	IndexDirs  []string `yaml:"indexDirs"`
}

// readTarget parses a target file and resolves its binary.
func readTarget(path string, bins map[string]string) (*target, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("read target: %w", err)
	}
	t, err := parseTarget(b)
	if err != nil {
		return nil, fmt.Errorf("target %s: %w", path, err)
	}
	if v := os.Getenv(t.BinaryEnv); t.BinaryEnv != "" && v != "" {
		t.Binary = v
	}
	if v := bins[t.Name]; v != "" {
		t.Binary = v
	}
	if t.Binary, err = exec.LookPath(t.Binary); err != nil {
		return nil, fmt.Errorf("target %s: find binary: %w", t.Name, err)
	}
	if t.Binary, err = filepath.Abs(t.Binary); err != nil {
		return nil, fmt.Errorf("target %s: %w", t.Name, err)
	}
	return t, nil
}

func parseTarget(b []byte) (*target, error) {
	dec := yaml.NewDecoder(bytes.NewReader(b))
	dec.KnownFields(true)
	var t target
	if err := dec.Decode(&t); err != nil {
		return nil, fmt.Errorf("parse: %w", err)
	}
	if t.Name == "" || t.Binary == "" || t.WriteURL == "" || t.QueryURL == "" || t.ReadyURL == "" || t.Data == "" {
		return nil, errors.New("name, binary, writeURL, queryURL, readyURL and data are required")
	}
	if len(t.Protocols) == 0 {
		return nil, errors.New("protocols must list the supported remote write versions: 1, 2 or both")
	}
	for _, p := range t.Protocols {
		if p != 1 && p != 2 {
			return nil, fmt.Errorf("invalid protocol %d: must be 1 or 2", p)
		}
	}
	return &t, nil
}

// expand returns a copy of t with its placeholders replaced.
func (t *target) expand(dir, cwd string, ports [16]int) *target {
	replacements := []string{"{{dir}}", dir, "{{cwd}}", cwd, "{{port}}", strconv.Itoa(ports[0])}
	for i, port := range ports {
		replacements = append(replacements, fmt.Sprintf("{{port%d}}", i), strconv.Itoa(port))
	}
	r := strings.NewReplacer(replacements...)
	expanded := *t
	for _, args := range []*[]string{&expanded.Args, &expanded.History.Args, &expanded.History.WriteArgs} {
		*args = slices.Clone(*args)
		for i := range *args {
			(*args)[i] = r.Replace((*args)[i])
		}
	}
	expanded.Env = map[string]string{}
	for k, v := range t.Env {
		expanded.Env[k] = r.Replace(v)
	}
	for _, s := range []*string{
		&expanded.WriteURL, &expanded.QueryURL, &expanded.ReadyURL, &expanded.ProfileURL, &expanded.Data,
		&expanded.History.MergeURL, &expanded.History.MetricsURL, &expanded.History.Data,
	} {
		*s = r.Replace(*s)
	}
	return &expanded
}

func (t *target) addQueryParams(v url.Values) {
	for name, value := range t.QueryParams {
		v.Set(name, value)
	}
}

// version returns the target's version, or "" if no version command is configured.
func (t *target) version() string {
	command := append([]string{t.Binary}, t.Version...)
	if len(t.VersionCommand) > 0 {
		command = t.VersionCommand
	} else if len(t.Version) == 0 {
		return ""
	}
	out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
	line, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	if err != nil && line == "" {
		return "unknown: " + err.Error()
	}
	return line
}
