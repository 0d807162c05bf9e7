package main

import (
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
)

// initPrices keeps the settings of reports up to date with --capacity.prices-file.
func (s *server) initPrices() error {
	s.reportSettings.Store(&s.flags.capacity)
	return s.reloader.Watch("prices", s.flags.Capacity.PricesFile, func(content []byte) error {
		prices, err := s.flags.parsePrices(content)
		if err != nil {
			return err
		}
		settings := s.flags.capacity
		settings.Prices = prices
		s.reportSettings.Store(&settings)
		return nil
	})
}

// parsePrices parses a prices file, whose dates are in --capacity.timezone.
func (f *serveCmd) parsePrices(content []byte) (billing.Prices, error) {
	location, err := time.LoadLocation(f.capacity.Timezone)
	if err != nil {
		return nil, err
	}
	return billing.ParsePriceFile(content, location)
}

func (f *serveCmd) validatePrices(content []byte) error {
	_, err := f.parsePrices(content)
	return err
}

// reloadPrices applies --capacity.prices-file now, so that a month is not closed with the prices before an edit.
func (s *server) reloadPrices() error {
	err := s.reloader.ReloadFile("prices")
	if err != nil {
		s.log.Error("failed to reload the prices", "component", "reloader", "err", err)
	}
	return err
}
