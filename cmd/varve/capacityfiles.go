package main

import (
	"fmt"
	"regexp"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
)

// capacityFile is a file that holds a part of the settings of reports, with dates in --capacity.timezone.
type capacityFile struct {
	name, path string
	parse      func(into *billing.Settings, content []byte, location *time.Location) error
}

func (c capacityFile) flag() string { return "capacity." + c.name + "-file" }

// apply returns a copy of the settings with the file's part replaced.
func (c capacityFile) apply(settings billing.Settings, content []byte) (*billing.Settings, error) {
	location, err := time.LoadLocation(settings.Timezone)
	if err != nil {
		return nil, err
	}
	if err := c.parse(&settings, content, location); err != nil {
		return nil, err
	}
	return &settings, nil
}

func (f *serveCmd) capacityFiles() []capacityFile {
	parsePrices := func(into *billing.Settings, content []byte, location *time.Location) (err error) {
		into.Prices, err = billing.ParsePriceFile(content, location)
		return err
	}
	parseOrganization := func(into *billing.Settings, content []byte, location *time.Location) (err error) {
		into.Organization, err = org.Parse(content, location)
		return err
	}
	return []capacityFile{
		{name: "prices", path: f.Capacity.PricesFile, parse: parsePrices},
		{name: "organization", path: f.Capacity.OrganizationFile, parse: parseOrganization},
	}
}

// initCapacityFiles keeps the settings of reports up to date with their files.
func (s *server) initCapacityFiles() error {
	s.reportSettings.Store(&s.flags.capacity)
	for _, file := range s.flags.capacityFiles() {
		// The reloader applies one file at a time, so neither can undo a change of the other.
		err := s.reloader.Watch(file.name, file.path, func(content []byte) error {
			settings, err := file.apply(*s.reportSettings.Load(), content)
			if err == nil {
				s.reportSettings.Store(settings)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// reloadCapacityFiles applies the price file and the organization file now, so that a month is not closed with their
// content before an edit. Only the log has the cause of an error, which may quote another tenant's entries.
func (s *server) reloadCapacityFiles() error {
	for _, file := range s.flags.capacityFiles() {
		if err := s.reloader.ReloadFile(file.name); err != nil {
			s.log.Error("failed to reload file", "component", "reloader", "file", file.name, "err", err)
			return fmt.Errorf("--%s is invalid; the server's log says why", file.flag())
		}
	}
	return nil
}

var lineOfError = regexp.MustCompile(`\blines? \d+( and \d+)?`)

// rejectedCapacityFiles returns a note for each file that has been rejected. Of the error, it has only the line.
func (s *server) rejectedCapacityFiles() (notes []string) {
	for _, file := range s.flags.capacityFiles() {
		if err := s.reloader.Failure(file.name); err != nil {
			place := ""
			if line := lineOfError.FindString(err.Error()); line != "" {
				place = " at " + line
			}
			notes = append(notes, fmt.Sprintf("The %s file was rejected%s, so its previous content still applies. The "+
				"server's log says why, and so does varve config check --%s=FILE.", file.name, place, file.flag()))
		}
	}
	return notes
}
