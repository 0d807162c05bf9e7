package ruler

import (
	"errors"
	"fmt"
	"strings"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/gpumodel"
)

// warning is something that the rules and alerts APIs tell a tenant beside their result.
type warning struct {
	kind warningKind
	text string
}

// warningKind says what follows from a warning, and what remedies it.
type warningKind int

const (
	otherWarning    warningKind = iota
	notLoaded                   // Some rules or sources may be missing.
	unheard                     // Alerts reach nobody. The text has the form "problem: remedy".
	incompleteModel             // Some results of the GPU model are rejected.
)

const notLoadedPrefix = "not loaded: "

func (s *TenantStatus) warn(kind warningKind, text string) {
	s.warnings = append(s.warnings, warning{kind: kind, text: text})
}

// warnOf adds a warning about one group.
func (s *TenantStatus) warnOf(g *rules.Group, err error) {
	kind := otherWarning
	if errors.Is(err, gpumodel.ErrIncomplete) {
		kind = incompleteModel
	}
	s.warn(kind, fmt.Sprintf("%s: %q: %s", g.File, g.Name, err))
}

// Warnings returns the texts of the warnings.
func (s TenantStatus) Warnings() (texts []string) {
	for _, w := range s.warnings {
		texts = append(texts, w.text)
	}
	return texts
}

// kindFromPeer decodes the kind of another ruler's warning. The cluster protocol carries only the text, so these
// constants are part of it.
func kindFromPeer(text string) warningKind {
	switch {
	case text == alertmanager.NoAlertmanager || text == alertmanager.NoDelivery:
		return unheard
	case strings.HasPrefix(text, notLoadedPrefix):
		return notLoaded
	case strings.Contains(text, gpumodel.ErrIncomplete.Error()):
		return incompleteModel
	}
	return otherWarning
}

// problem adds a fix to the warning, for the doctor.
func (w warning) problem() gpu.Problem {
	switch w.kind {
	case unheard:
		summary, fix, _ := strings.Cut(w.text, ": ")
		return gpu.Problem{Summary: strings.ToUpper(summary) + ".", Fix: "To have them delivered, " + fix + "."}
	case notLoaded:
		return gpu.Problem{Summary: w.text, Fix: "Correct the file, and check it with varve rules check."}
	case incompleteModel:
		const fix = "Some of the model's results are rejected. If a limit has been reached, raise it, or find what to " +
			"drop with varve usage."
		return gpu.Problem{Summary: w.text, Fix: fix}
	}
	return gpu.Problem{Summary: w.text, Fix: "If this names no remedy, check that the rulers run, and read their logs."}
}
