/* This preloaded library resolves names in .test to 127.0.0.1, after the number of seconds in the file $SLOW_RESOLVER.
   A file beside it, with the suffix .asked, shows that a lookup is waiting. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef int resolver(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
  resolver *real = (resolver *)dlsym(RTLD_NEXT, "getaddrinfo");
  size_t length = name ? strlen(name) : 0;
  const char *path = getenv("SLOW_RESOLVER");
  if (path && length > 5 && strcmp(name + length - 5, ".test") == 0) {
    unsigned seconds = 0;
    FILE *file = fopen(path, "r");
    if (file && fscanf(file, "%u", &seconds) == 1 && seconds > 0) {
      char asked[4096];
      snprintf(asked, sizeof asked, "%s.asked", path);
      FILE *mark = fopen(asked, "w");
      if (mark) fclose(mark);
      sleep(seconds);
    }
    if (file) fclose(file);
    name = "127.0.0.1";
  }
  return real(name, service, hints, found);
}
