package main

import (
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity"
)

// initPrices keeps the settings of reports up to date with --capacity.prices-file.
func (s *server) initPrices() error {
	s.reportSettings.Store(&s.flags.capacity)
	return s.reloader.watch("prices", s.flags.Capacity.PricesFile, func(content []byte) error {
		settings := s.flags.capacity
		location, err := time.LoadLocation(settings.Timezone)
		if err != nil {
			return err
		}
		if settings.Prices, err = capacity.ParsePriceFile(content, location); err != nil {
			return err
		}
		s.reportSettings.Store(&settings)
		return nil
	})
}

// reloadPrices applies --capacity.prices-file now, so that a month is not closed with the prices before an edit.
func (s *server) reloadPrices() error {
	r := s.reloader
	r.mu.Lock()
	defer r.mu.Unlock()
	i := slices.IndexFunc(r.files, func(f *watchedFile) bool { return f.name == "prices" })
	if i < 0 {
		return nil
	}
	file := r.files[i]
	if err := r.load(file, file.state()); err != nil {
		r.log.Error("failed to reload the prices", "err", err)
		return err
	}
	return nil
}
