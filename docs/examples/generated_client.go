// Uses the client that OpenAPI Generator has written to ./chronos; see ../http.md.
//
//	go mod init example && go run . http://localhost:8080
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"

	chronos "example/chronos"
)

func must[T any](result T, _ *http.Response, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func main() {
	config := chronos.NewConfiguration()
	config.Servers = chronos.ServerConfigurations{{URL: os.Args[1]}}
	api := chronos.NewAPIClient(config)
	ctx := context.Background()

	topic := chronos.NewTopicInput()
	topic.SetSettings(map[string]any{"ack_timeout_ms": "5m", "max_attempts": 3})
	must(api.TopicsAPI.CreateTopic(ctx, "parcels").TopicInput(*topic).Execute())

	for id, delay := range map[string]string{"soon": "10ms", "later": "1h"} {
		event := chronos.NewEventInput()
		event.SetMessageId(id)
		event.SetAfter(delay)
		event.SetJson(map[string]int{"parcel": 7})
		event.SetMeta(map[string]any{"city": "Oslo", "kg": 2.5, "urgent": true})
		must(api.EventsAPI.Publish(ctx, "parcels").EventInput(*event).Execute())
	}

	options := chronos.NewPullOptions()
	options.SetWait("20s")
	pulled := must(api.ConsumingAPI.Pull(ctx, "parcels", "couriers").PullOptions(*options).Execute())
	for _, event := range pulled.Events {
		fmt.Println(event.GetPayload(), event.Meta["city"], event.Meta["kg"], event.ScheduleTs)
		receipts := chronos.NewReceipts([]string{event.Receipt})
		if _, err := api.ConsumingAPI.Ack(ctx, "parcels", "couriers").Receipts(*receipts).Execute(); err != nil {
			panic(err)
		}
	}

	fmt.Println(must(api.EventsAPI.CancelEvent(ctx, "parcels", "later").Execute()).Outcome)
}
