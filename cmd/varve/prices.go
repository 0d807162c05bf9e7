package main

import (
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
