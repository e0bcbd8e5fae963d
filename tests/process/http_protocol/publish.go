// Publishes with net/http, which sends a reader of unknown length in chunks.
package main

import (
	"io"
	"net/http"
	"os"
	"strings"
)

func main() {
	event := os.Args[2]
	for _, body := range []io.Reader{strings.NewReader(event), io.MultiReader(strings.NewReader(event))} {
		response, err := http.Post(os.Args[1], "application/json", body)
		if err != nil {
			panic(err)
		}
		io.Copy(os.Stdout, response.Body)
		response.Body.Close()
	}
}
