package gpu

import (
	_ "embed"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu/source"
)

//go:embed metadata.yml
var helpTable []byte

// units are those in which the name of a series may end.
var units = []string{
	"seconds", "ratio", "bytes", "watts", "joules", "hertz", "celsius", "liters_per_minute", "tokens_per_second",
	"bytes_per_second",
}

// Metadata describes the series of the model, by name.
func Metadata() (map[string]metadata.Metadata, error) {
	var help map[string]string
	if err := yaml.Unmarshal(helpTable, &help); err != nil {
		return nil, err
	}
	all := map[string]metadata.Metadata{}
	for name, text := range help {
		m := metadata.Metadata{Type: model.MetricTypeGauge, Help: text}
		base, isCounter := strings.CutSuffix(name, "_total")
		if isCounter {
			m.Type = model.MetricTypeCounter
		}
		for _, unit := range units {
			if strings.HasSuffix(base, "_"+unit) {
				m.Unit = unit
			}
		}
		all[source.ReservedPrefix+name] = m
	}
	return all, nil
}
