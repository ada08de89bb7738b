// Measures etcd for a comparison with kontiki: three servers in processes of their own, with the
// default settings. The clients share one connection to the leader, and each sets its own key.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdmain"
	"go.uber.org/zap"

	"load"
)

func main() {
	if len(os.Args) > 1 && os.Args[1] == "server" {
		serve()
		return
	}
	flag.Parse()
	directory, err := os.MkdirTemp("", "bench-etcd")
	load.Check(err)
	defer os.RemoveAll(directory)
	addresses := load.FreeAddresses(6)
	servers := startServers(directory, addresses[:3], addresses[3:])
	leader := connectToLeader(addresses[:3])
	load.Measure(func(client int, command []byte) error {
		_, err := leader.Put(context.Background(), fmt.Sprint("key/", client), string(command))
		return err
	}, servers...)
	for _, server := range servers {
		load.Check(server.Kill())
		_, err := server.Wait()
		load.Check(err)
	}
}

// serve runs etcd's own main function, until the parent process closes the standard input or ends.
func serve() {
	go func() {
		_, _ = os.Stdin.Read([]byte{0})
		os.Exit(0)
	}()
	etcdmain.Main(os.Args[1:])
}

func startServers(directory string, forClients, forPeers []string) []*os.Process {
	program, err := os.Executable()
	load.Check(err)
	var cluster []string
	for n, address := range forPeers {
		cluster = append(cluster, fmt.Sprintf("%d=http://%s", n, address))
	}
	var servers []*os.Process
	for n := range forPeers {
		clients, peers := "http://"+forClients[n], "http://"+forPeers[n]
		command := exec.Command(program, "server", "--name", fmt.Sprint(n),
			"--data-dir", filepath.Join(directory, fmt.Sprint(n)), "--log-level", "error",
			"--listen-client-urls", clients, "--advertise-client-urls", clients,
			"--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers,
			"--initial-cluster", strings.Join(cluster, ","))
		_, err := command.StdinPipe()
		load.Check(err)
		load.Check(command.Start())
		commands = append(commands, command)
		servers = append(servers, command.Process)
	}
	return servers
}

// commands keeps the pipes to the servers open.
var commands []*exec.Cmd

func connectToLeader(addresses []string) *clientv3.Client {
	limit, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for {
		for _, address := range addresses {
			client, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
			load.Check(err)
			status, err := client.Status(limit, address)
			if err == nil && status.Leader == status.Header.MemberId {
				return client
			}
			client.Close()
		}
		load.Check(limit.Err())
		time.Sleep(50 * time.Millisecond)
	}
}
