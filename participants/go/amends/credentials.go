package amends

import (
	"context"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// Credentials secure both directions. The files are read for each connection, and the token for each call, so they
// can be rotated without a restart. An unusable renewal is logged and ignored. The zero value means plaintext.
type Credentials struct {
	Token, TokenFile, CAFile, CertFile, KeyFile string
	// CoordinatorName, if set, is the DNS name that a client's certificate must have.
	CoordinatorName string
}

// CredentialsFromEnv reads the AMENDS_* variables that the README lists.
func CredentialsFromEnv() Credentials {
	return Credentials{
		Token:           os.Getenv("AMENDS_TOKEN"),
		TokenFile:       os.Getenv("AMENDS_TOKEN_FILE"),
		CAFile:          os.Getenv("AMENDS_CA_FILE"),
		CertFile:        os.Getenv("AMENDS_CERT_FILE"),
		KeyFile:         os.Getenv("AMENDS_KEY_FILE"),
		CoordinatorName: os.Getenv("AMENDS_COORDINATOR_NAME"),
	}
}

// ServerOption validates the files. The server uses TLS if there is a certificate, and mutual TLS if there is also a CA.
func (c Credentials) ServerOption() (grpc.ServerOption, error) {
	if c.CoordinatorName != "" && (c.CertFile == "" || c.CAFile == "") {
		return nil, errors.New("AMENDS_COORDINATOR_NAME needs AMENDS_CERT_FILE and AMENDS_CA_FILE")
	}
	_, err := c.config()
	return grpc.Creds(c.transport(c.CertFile != "")), err
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (c Credentials) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token := c.Token
	if c.TokenFile != "" {
		content, err := os.ReadFile(c.TokenFile)
		if err != nil {
			return nil, err
		}
		token = string(content)
	}
	if token == "" {
		return nil, nil
	}
	return map[string]string{"authorization": "Bearer " + strings.TrimSpace(token)}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials. Any credential turns TLS on.
func (c Credentials) RequireTransportSecurity() bool {
	return c != Credentials{}
}

func (c Credentials) transport(secure bool) credentials.TransportCredentials {
	if !secure {
		return insecure.NewCredentials()
	}
	return reloadingTLS{credentials.NewTLS(nil), c}
}

// lastUsable maps Credentials to the last *tls.Config that their files gave.
var lastUsable sync.Map

func (c Credentials) config() (*tls.Config, error) {
	config, err := c.load()
	if err == nil {
		lastUsable.Store(c, config.Clone())
		return config, nil
	}
	previous, found := lastUsable.Load(c)
	if !found {
		return nil, err
	}
	log.Printf("keeping the previous credentials: %v", err)
	return previous.(*tls.Config).Clone(), nil
}

// checkLeaf refuses a certificate that the coordinator's gRPC library would not accept.
func checkLeaf(der []byte) error {
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return err
	}
	if now := time.Now(); now.Before(leaf.NotBefore) || now.After(leaf.NotAfter) {
		return fmt.Errorf("the certificate is valid only from %v to %v", leaf.NotBefore, leaf.NotAfter)
	}
	switch key := leaf.PublicKey.(type) {
	case *rsa.PublicKey:
		return nil
	case *ecdsa.PublicKey:
		if name := key.Params().Name; name == "P-256" || name == "P-384" {
			return nil
		}
	}
	return errors.New("the coordinator accepts only RSA, P-256 and P-384 keys")
}

func (c Credentials) load() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if c.CertFile != "" {
		pair, err := tls.LoadX509KeyPair(c.CertFile, c.KeyFile)
		if err == nil {
			err = checkLeaf(pair.Certificate[0])
		}
		if err != nil {
			return nil, fmt.Errorf("cannot load %s and its key: %w", c.CertFile, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	if c.CAFile != "" {
		content, err := os.ReadFile(c.CAFile)
		if err != nil {
			return nil, err
		}
		pool := x509.NewCertPool()
		if !pool.AppendCertsFromPEM(content) {
			return nil, fmt.Errorf("%s contains no PEM CA certificates", c.CAFile)
		}
		config.RootCAs, config.ClientCAs, config.ClientAuth = pool, pool, tls.RequireAndVerifyClientCert
	}
	return config, nil
}

func (c Credentials) verifyCaller(state tls.ConnectionState) error {
	if c.CoordinatorName == "" || slices.Contains(state.PeerCertificates[0].DNSNames, c.CoordinatorName) {
		return nil
	}
	return errors.New("the client certificate is not the coordinator's")
}

// reloadingTLS builds a new TLS configuration for each handshake.
type reloadingTLS struct {
	credentials.TransportCredentials
	files Credentials
}

func (r reloadingTLS) Clone() credentials.TransportCredentials { return r }

func (r reloadingTLS) ClientHandshake(
	ctx context.Context, authority string, connection net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	config, err := r.files.config()
	if err != nil {
		return nil, nil, err
	}
	return credentials.NewTLS(config).ClientHandshake(ctx, authority, connection)
}

func (r reloadingTLS) ServerHandshake(connection net.Conn) (net.Conn, credentials.AuthInfo, error) {
	config, err := r.files.config()
	if err != nil {
		return nil, nil, err
	}
	config.VerifyConnection = r.files.verifyCaller
	return credentials.NewTLS(config).ServerHandshake(connection)
}
