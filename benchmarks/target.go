package main

import (
	"bytes"
	"embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

//go:embed targets queries
var builtin embed.FS

// The kinds of targets that the harness can flush, compact and inspect. Only the run command accepts others.
const (
	varveKind           = "varve"
	victoriaMetricsKind = "victoria-metrics"
)

// target describes how to start a store, which must keep its data in {{dir}}/data.
//
// Arguments, files and URLs may use placeholders. {{dir}} is the store's directory, and {{name}} the name of the
// process, such as ingester-2. {{zone}} is its zone; see zoneOf. Any other is a free loopback address: {{grpc}} belongs
// to the process itself, and {{ingester-2.grpc}} to the named one. Every process serves HTTP at {{http}}.
type target struct {
	Kind      string            `yaml:"kind"`
	Binary    string            `yaml:"binary"`
	Files     map[string]string `yaml:"files"` // written to {{dir}}
	Args      []string          `yaml:"args"`  // for every process
	Processes []processSpec     `yaml:"processes"`
	WriteURL  string            `yaml:"writeURL"`
	QueryURL  string            `yaml:"queryURL"` // without /api/v1
	NoCache   map[string]string `yaml:"noCache"`  // query parameters that bypass the results cache

	// These are set by --store.
	name      string
	cpus      string // as in taskset -c; empty for all
	extraArgs []string
	loadArgs  []string // for the compactor that loads a data set of the corpus, or the seed of the age command
}

// processSpec describes identical processes of a store.
type processSpec struct {
	Name     string   `yaml:"name"`
	Replicas int      `yaml:"replicas"` // 0 means 1
	Binary   string   `yaml:"binary"`   // a file beside the target's binary, to run instead
	Args     []string `yaml:"args"`
	// Ready is a path that responds with 200, and with ReadyText in its body, once the process is ready. Spaces in the
	// body are ignored.
	Ready     string `yaml:"ready"`
	ReadyText string `yaml:"readyText"`
}

// names returns the name of each replica, such as ingester-2.
func (p processSpec) names() (names []string) {
	for i := range max(1, p.Replicas) {
		names = append(names, fmt.Sprint(p.Name, "-", i+1))
	}
	return names
}

// readYAML decodes the built-in file dir/name.yaml or, if name has an extension, the file at that path.
func readYAML(dir, name string, v any) error {
	read := builtin.ReadFile
	path := dir + "/" + name + ".yaml"
	if filepath.Ext(name) != "" {
		read = os.ReadFile
		path = name
	}
	text, err := read(path)
	if err != nil {
		return err
	}
	dec := yaml.NewDecoder(bytes.NewReader(text))
	dec.KnownFields(true)
	if err := dec.Decode(v); err != nil {
		return fmt.Errorf("parse %s: %w", path, err)
	}
	return nil
}

// parseStores parses the values of --store.
func parseStores(specs []string) ([]*target, error) {
	var targets []*target
	for _, spec := range specs {
		t, err := parseStore(spec)
		if err != nil {
			return nil, fmt.Errorf("--store=%s: %w", spec, err)
		}
		if slices.ContainsFunc(targets, func(other *target) bool { return other.name == t.name }) {
			return nil, fmt.Errorf("two stores are called %s: tell them apart with name=", t.name)
		}
		targets = append(targets, t)
	}
	return targets, nil
}

// parseStore parses TARGET[,KEY=VALUE...], such as "varve-queriers,name=new,querier=2". A key that names a process sets
// its number of replicas.
func parseStore(spec string) (*target, error) {
	fields := strings.Split(spec, ",")
	t := &target{name: strings.TrimSuffix(filepath.Base(fields[0]), ".yaml")}
	if err := readYAML("targets", fields[0], t); err != nil {
		return nil, err
	}
	if len(t.Processes) == 0 || t.WriteURL == "" || t.QueryURL == "" {
		return nil, errors.New("processes, writeURL and queryURL are required")
	}
	for _, option := range fields[1:] {
		key, value, _ := strings.Cut(option, "=")
		if err := t.set(key, value); err != nil {
			return nil, err
		}
	}
	binary, err := exec.LookPath(t.Binary)
	if err != nil {
		return nil, err
	}
	t.Binary, err = filepath.Abs(binary)
	return t, err
}

func (t *target) set(key, value string) error {
	switch key {
	case "name":
		t.name = value
	case "binary":
		t.Binary = value
	case "cpus":
		t.cpus = value
	case "arg":
		t.extraArgs = append(t.extraArgs, value)
	case "load-arg":
		t.loadArgs = append(t.loadArgs, value)
	default:
		i := slices.IndexFunc(t.Processes, func(p processSpec) bool { return p.Name == key })
		if i < 0 {
			return fmt.Errorf("unknown key or process %q", key)
		}
		replicas, err := strconv.Atoi(value)
		if err != nil || replicas < 1 {
			return fmt.Errorf("invalid number of replicas %q for %s", value, key)
		}
		t.Processes[i].Replicas = replicas
	}
	return nil
}

// requireKinds rejects targets that a command cannot drive.
func requireKinds(targets []*target, kinds ...string) error {
	for _, t := range targets {
		if !slices.Contains(kinds, t.Kind) {
			return fmt.Errorf("store %s: this command needs a target of kind %s", t.name, strings.Join(kinds, " or "))
		}
	}
	return nil
}

func (t *target) version() string {
	out, err := exec.Command(t.Binary, "--version").CombinedOutput()
	if err != nil {
		return "unknown version"
	}
	line, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	return line
}
