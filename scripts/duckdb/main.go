// Duckdb executes the SQL on its standard input. Tests use it to read buckets. It is a separate module because DuckDB
// requires cgo and would add 150 MB of libraries for five platforms to Varve's dependencies.
package main

import (
	"database/sql"
	"fmt"
	"io"
	"os"

	_ "github.com/duckdb/duckdb-go/v2"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run() error {
	script, err := io.ReadAll(os.Stdin)
	if err != nil {
		return err
	}
	db, err := sql.Open("duckdb", "")
	if err != nil {
		return err
	}
	defer db.Close()
	_, err = db.Exec(string(script))
	return err
}
