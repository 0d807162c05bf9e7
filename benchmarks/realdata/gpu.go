package realdata

import _ "embed" // for IncidentsCSV

// IncidentsCSV lists the 14 periods in the dataset "dcgm-sparse" during which a node had a GPU with XID 79. After a
// header, its columns are start and end (RFC 3339, the end excluded) and node (the value of the Hostname label).
//
//go:embed data/gwdg-incidents.csv
var IncidentsCSV string

// ExporterPages returns single scrapes of GPU exporters, by the page names in README.md. Each series has one sample, at
// 2026-01-01T00:00:00Z, a page label, and no empty labels.
func ExporterPages() (map[string][]Series, error) {
	series, err := readFile("exporter-pages")
	pages := map[string][]Series{}
	for _, s := range series {
		s.Labels = s.Labels.WithoutEmpty()
		page := s.Labels.Get("page")
		pages[page] = append(pages[page], s)
	}
	return pages, err
}

// Faults returns a series for each kind of fault of each node in a fleet of 400. It is 1 when a fault starts, and 0
// when it ends.
func Faults() ([]Series, error) { return readFile("faults") }
