package gpu

import (
	"context"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/pkg/rules"
)

func readCorrections(context.Context, rules.QueryFunc, rules.Steps) ([]failure.Correction, error) {
	return nil, nil
}
