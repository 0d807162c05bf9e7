package tenant

import (
	"fmt"
	"slices"

	"github.com/prometheus/otlptranslator"
)

// OTLPTranslation is one of Prometheus' strategies for translating the names of OTLP metrics and attributes. The zero
// value stands for Prometheus' default.
type OTLPTranslation otlptranslator.TranslationStrategyOption

// UnmarshalText implements encoding.TextUnmarshaler.
func (t *OTLPTranslation) UnmarshalText(text []byte) error {
	strategies := []otlptranslator.TranslationStrategyOption{
		otlptranslator.UnderscoreEscapingWithSuffixes, otlptranslator.UnderscoreEscapingWithoutSuffixes,
		otlptranslator.NoUTF8EscapingWithSuffixes, otlptranslator.NoTranslation,
	}
	if !slices.Contains(strategies, otlptranslator.TranslationStrategyOption(text)) {
		return fmt.Errorf("expected one of %s, got %q", strategies, text)
	}
	*t = OTLPTranslation(text)
	return nil
}
