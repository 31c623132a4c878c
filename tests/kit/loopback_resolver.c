/* This preloaded library resolves every name to 127.0.0.1, so that a test can use the host name of a hosted service. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>

typedef int resolver(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
  (void)name;
  return ((resolver *)dlsym(RTLD_NEXT, "getaddrinfo"))("127.0.0.1", service, hints, found);
}
