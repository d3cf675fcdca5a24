package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"time"
)

var clientTLS *tls.Config

// makeCertificates writes an authority, and one certificate for all programs.
func makeCertificates() {
	write := func(name, kind string, der []byte) []byte {
		text := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
		must(0, os.WriteFile(filepath.Join(root, name), text, 0o600))
		return text
	}
	from, until := time.Now().Add(-time.Hour), time.Now().Add(24*time.Hour)
	authority := &x509.Certificate{Subject: pkix.Name{CommonName: "authority"}, NotBefore: from, NotAfter: until,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	authorityKey, key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	clientTLS = &tls.Config{RootCAs: x509.NewCertPool()}
	clientTLS.RootCAs.AppendCertsFromPEM(write("ca.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, authority, authority, authorityKey.Public(), authorityKey))))
	addresses := []net.IP{net.IPv4(127, 0, 0, 1)}
	for number := range byte(3) {
		addresses = append(addresses, net.IPv4(127, 48, number+1, 1), net.IPv4(127, 48, number+1, 2))
	}
	// Only the API server is a user by its certificate.
	for _, name := range []string{"server", "peer", "apiserver"} {
		member := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: from, NotAfter: until, IPAddresses: addresses,
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}}
		cert := write(name+".crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, member, authority, key.Public(), authorityKey)))
		pair := must(tls.X509KeyPair(cert, write(name+".key", "EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key)))))
		if name == "peer" {
			clientTLS.Certificates = []tls.Certificate{pair}
		}
	}
}
