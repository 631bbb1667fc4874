package amends

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	amendsv1 "amends.example/points/gen/amends/v1"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
)

const (
	announceTimeout   = 5 * time.Second
	deregisterTimeout = time.Second
	firstPause        = 100 * time.Millisecond
	longestPause      = 2 * time.Second
	connectTimeout    = 5 * time.Second
	reconnectRenewal  = 500 * time.Millisecond
)

// Drop a connection after ten seconds without an acknowledgement. Otherwise TCP retransmits for about 15 minutes to
// a vanished host or through an expired NAT mapping.
var alive = keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second}

// Announcement describes this process to the coordinator.
type Announcement struct {
	Participant string
	// InstanceID identifies this process and changes at every start. End it with
	// ".checked" if a compensation has no barrier, or its rollbacks can be unproven.
	InstanceID string
	// Address is where the coordinator reaches this process: "10.0.0.7:7101".
	Address string
	// Capacity is the maximum number of concurrent calls; 0 means unlimited.
	Capacity int32
	// Files describe the services that it serves, one file each or several.
	Files []protoreflect.FileDescriptor
	// Credentials authenticate the registration.
	Credentials Credentials
}

// Announce keeps the process registered until ctx ends, then deregisters it. It renews after a third of the lease,
// immediately after a lost connection, and with backoff while the coordinator is unreachable. It returns only errors
// that a retry cannot fix.
func Announce(ctx context.Context, coordinator string, what Announcement) error {
	reconnecting := backoff.Config{BaseDelay: firstPause, Multiplier: 2, Jitter: 0.2, MaxDelay: longestPause}
	connection, err := grpc.NewClient(
		coordinator,
		grpc.WithTransportCredentials(what.Credentials.transport(what.Credentials.RequireTransportSecurity())),
		grpc.WithPerRPCCredentials(what.Credentials),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnecting, MinConnectTimeout: connectTimeout}),
		grpc.WithKeepaliveParams(alive),
		grpc.WithDisableServiceConfig(), // only the loop below retries
		grpc.WithDisableRetry(),
	)
	if err != nil {
		return err
	}
	defer connection.Close()
	registry := amendsv1.NewRegistryServiceClient(connection)
	err = keepAnnounced(ctx, connection, registry, what.request())
	withdraw(registry, what)
	return err
}

func keepAnnounced(
	ctx context.Context,
	connection *grpc.ClientConn,
	registry amendsv1.RegistryServiceClient,
	request *amendsv1.RegisterParticipantRequest,
) error {
	pause := firstPause
	for {
		wait := pause/2 + rand.N(pause/2) // jitter avoids a thundering herd
		response, err := register(ctx, registry, request)
		switch {
		case ctx.Err() != nil:
			return nil
		case err == nil:
			wait, pause = response.GetLeaseTimeout().AsDuration()/3, firstPause
		case reasonOf(err) == "DESCRIPTOR_CONFLICT":
			return fmt.Errorf("another participant announces types of the same names with other content: %w", err)
		default:
			slog.Warn("registration failed; retrying", "participant", request.GetName(), "error", err)
			pause = min(pause*2, longestPause)
		}
		waitConnected(ctx, connection, wait)
	}
}

// waitConnected returns early if the connection drops, so that a restarted coordinator is updated immediately.
func waitConnected(ctx context.Context, connection *grpc.ClientConn, wait time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	if connection.GetState() == connectivity.Ready {
		connection.WaitForStateChange(ctx, connectivity.Ready)
		select { // a proxy may disconnect after every call, which must not cause a busy loop
		case <-time.After(reconnectRenewal):
		case <-ctx.Done():
		}
	} else {
		<-ctx.Done()
	}
}

func register(
	ctx context.Context, registry amendsv1.RegistryServiceClient, request *amendsv1.RegisterParticipantRequest,
) (*amendsv1.RegisterParticipantResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	return registry.RegisterParticipant(ctx, request)
}

// withdraw deregisters the process so that it gets no calls while draining. If that fails, the lease expires.
func withdraw(registry amendsv1.RegistryServiceClient, what Announcement) {
	ctx, cancel := context.WithTimeout(context.Background(), deregisterTimeout)
	defer cancel()
	request := &amendsv1.DeregisterParticipantRequest{Name: what.Participant, InstanceId: what.InstanceID}
	if _, err := registry.DeregisterParticipant(ctx, request); err != nil {
		slog.Info("deregistration failed; the lease will expire", "participant", what.Participant, "error", err)
	}
}

func (what Announcement) request() *amendsv1.RegisterParticipantRequest {
	request := &amendsv1.RegisterParticipantRequest{
		Name: what.Participant,
		Instance: &amendsv1.ParticipantInstance{
			InstanceId: what.InstanceID, Address: what.Address, Capacity: what.Capacity,
		},
		Descriptors: &descriptorpb.FileDescriptorSet{},
	}
	seen := map[string]bool{}
	for _, file := range what.Files {
		for i := range file.Services().Len() {
			request.Services = append(request.Services, string(file.Services().Get(i).FullName()))
		}
		addFile(request.Descriptors, file, seen)
	}
	return request
}

// addFile adds a file after those that it imports.
func addFile(files *descriptorpb.FileDescriptorSet, file protoreflect.FileDescriptor, seen map[string]bool) {
	if seen[file.Path()] {
		return
	}
	seen[file.Path()] = true
	for i := range file.Imports().Len() {
		addFile(files, file.Imports().Get(i).FileDescriptor, seen)
	}
	files.File = append(files.File, protodesc.ToFileDescriptorProto(file))
}

func reasonOf(err error) string {
	for _, detail := range status.Convert(err).Details() {
		if info, found := detail.(*errdetails.ErrorInfo); found {
			return info.GetReason()
		}
	}
	return ""
}
