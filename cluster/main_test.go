package cluster

import (
	"flag"
	"log"
	"testing"
)

func TestMain(m *testing.M) {
	// The parallel tests spend their time waiting for the propagation delay, so run more of them than there are CPUs.
	// The command line is parsed later and takes precedence.
	if err := flag.Set("test.parallel", "16"); err != nil {
		log.Fatal(err)
	}
	m.Run()
}
