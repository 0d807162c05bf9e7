package api_test

import (
	"testing"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	testTenant = queriertest.Tenant
	base       = queriertest.Base
	hour       = queriertest.Hour
	step       = queriertest.Step
)
