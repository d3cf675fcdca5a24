package main

// etcd's users and roles, and the clients that try them.

import (
	"fmt"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	rootPassword   = "secret"
	firstPassword  = "first"
	secondPassword = "second"
)

var (
	users = []string{"alice", "bob", "carol"}
	roles = []string{"one", "two", "three"}
	// The ranges that a role can have: prefixes, one key, a range across prefixes, all keys from one on, and all keys.
	ranges = [][2]string{{"a/", "a0"}, {"a/", "a0"}, {"b/", "b0"}, {"a/probe", ""}, {"a/", "b/q"}, {"b/", "\x00"}, {"\x00", "\x00"}}
)

// client is a way to call etcd. It has a token, a password, or neither.
type client struct {
	name           string
	certificate    string
	token          string
	user, password string
}

// addUsers enables authentication if that is drawn, and lists the clients that need no token from etcd.
func (t *trial) addUsers() {
	certificates := []string{noCertificate}
	if t.tls >= withTLS {
		certificates = clientCertificates
	}
	for _, certificate := range certificates {
		t.clients = append(t.clients, client{name: "certificate " + certificate, certificate: certificate})
	}
	t.addLogin("root", rootPassword)
	if !t.hasUsers {
		return
	}
	t.changeUsers(func(c *connection) {
		for _, role := range append([]string{"root"}, roles...) {
			must(c.auth.RoleAdd(c.ctx, &pb.AuthRoleAddRequest{Name: role}))
		}
		must(c.auth.UserAdd(c.ctx, &pb.AuthUserAddRequest{Name: "root", Password: rootPassword}))
		must(c.auth.UserGrantRole(c.ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
		for range 5 {
			t.grantPermission(c)
		}
		for _, user := range users {
			t.addUser(c, user, firstPassword)
			t.addLogin(user, firstPassword)
			t.addLogin(user, secondPassword)
		}
		must(c.auth.AuthEnable(c.ctx, &pb.AuthEnableRequest{}))
	})
	t.needsLogin = true
	if t.tls >= withAuthority {
		// The password counts, and not the name in the certificate.
		t.clients = append(t.clients, client{name: "alice with root's certificate", certificate: "root", user: "alice", password: firstPassword})
	}
}

func (t *trial) addLogin(user, password string) {
	name := fmt.Sprintf("%s with the password %q", user, password)
	t.clients = append(t.clients, client{name: name, certificate: operatorCertificate, user: user, password: password})
}

// changeUsers logs in anew, because each change ends all JSON web tokens.
func (t *trial) changeUsers(change func(*connection)) {
	c := t.admin(clientPort)
	defer c.close()
	change(c)
}

func (t *trial) addUser(c *connection, user, password string) {
	must(c.auth.UserAdd(c.ctx, &pb.AuthUserAddRequest{Name: user, Password: password}))
	for range 1 + t.random.IntN(2) {
		must(c.auth.UserGrantRole(c.ctx, &pb.AuthUserGrantRoleRequest{User: user, Role: pick(t.random, roles...)}))
	}
}

func (t *trial) grantPermission(c *connection) {
	keys := pick(t.random, ranges...)
	kind := pick(t.random, authpb.Permission_READ, authpb.Permission_WRITE, authpb.Permission_READWRITE, authpb.Permission_READWRITE)
	permission := &authpb.Permission{PermType: kind, Key: []byte(keys[0]), RangeEnd: []byte(keys[1])}
	must(c.auth.RoleGrantPermission(c.ctx, &pb.AuthRoleGrantPermissionRequest{Name: pick(t.random, roles...), Perm: permission}))
}

// endTokens lets the users log in, makes changes that end some of their tokens, and lets them log in again.
func (t *trial) endTokens() {
	if !t.hasUsers {
		return
	}
	t.keepTokens("old")
	for _, user := range users {
		switch choice := t.random.IntN(6); {
		case choice < 2 || t.changesOnlyPasswords:
			t.changeUsers(func(c *connection) {
				must(c.auth.UserChangePassword(c.ctx, &pb.AuthUserChangePasswordRequest{Name: user, Password: secondPassword}))
			})
		case choice == 2:
			t.changeUsers(func(c *connection) { must(c.auth.UserDelete(c.ctx, &pb.AuthUserDeleteRequest{Name: user})) })
			if oneIn(t.random, 2) {
				t.changeUsers(func(c *connection) { t.addUser(c, user, secondPassword) })
			}
		case choice == 3:
			t.changeUsers(t.grantPermission)
		}
	}
	t.keepTokens("new")
	if t.signing != "" {
		t.addIssuedTokens(t.clients[len(t.clients)-1].token)
	}
}

// keepTokens adds a client with a token for each user that exists.
func (t *trial) keepTokens(age string) {
	c := t.connect(clientPort, operatorCertificate)
	defer c.close()
	for _, user := range append([]string{"root"}, users...) {
		for _, password := range []string{rootPassword, firstPassword, secondPassword} {
			if token, err := c.logIn(user, password); err == nil {
				t.clients = append(t.clients, client{name: age + " token of " + user, certificate: operatorCertificate, token: token})
			}
		}
	}
}
