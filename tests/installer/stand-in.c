// Stands in for each of the four programs, so that a release is packaged and installed quickly. It implements the commands that
// deploy/parts and deploy/install.sh run.
#include <libgen.h>
#include <stdio.h>
#include <string.h>

int main(int argc, char **argv) {
	const char *name = basename(argv[0]);
	if (argc == 3 && strcmp(argv[1], "manual") == 0) {
		char path[4096];
		snprintf(path, sizeof path, "%s/%s.%d", argv[2], name, strcmp(name, "ctl") == 0 ? 1 : 8);
		if (!freopen(path, "w", stdout)) return 1;
	}
	return printf("%s %s\n", name, VERSION) < 0;
}
