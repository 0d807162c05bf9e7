// Command grafana writes the Grafana dashboards to the directory in its argument. Run it with "make generate".
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: grafana DIR")
	}
	files, err := generate()
	if err != nil {
		log.Fatal(err)
	}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(os.Args[1], name), content, 0o666); err != nil {
			log.Fatal(err)
		}
	}
}

// generate returns the JSON of each dashboard by file name.
func generate() (map[string][]byte, error) {
	files := map[string][]byte{}
	for _, b := range []*board{fleet(), node(), workloads(), capacity(), server()} {
		d, err := b.Build()
		if err != nil {
			return nil, fmt.Errorf("generate dashboard %s: %w", b.name, err)
		}
		content, err := json.MarshalIndent(d, "", "  ")
		if err != nil {
			return nil, fmt.Errorf("generate dashboard %s: %w", b.name, err)
		}
		files[b.name+".json"] = append(content, '\n')
	}
	return files, nil
}
