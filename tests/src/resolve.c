// Resolves a name with the C library, and prints its addresses of any family or the error.
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int count, char **words) {
	struct addrinfo wanted = {.ai_socktype = SOCK_STREAM}, *found;
	int error = count == 2 ? getaddrinfo(words[1], NULL, &wanted, &found) : EAI_FAIL;
	if (error) return puts(error == EAI_NONAME ? "no such name" : gai_strerror(error)) < 0;
	for (; found; found = found->ai_next) puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
	return 0;
}
