#!/bin/sh
# A guestbook for busybox httpd. It stores the body of a POST request in PostgreSQL, and responds to every request with all entries.
# psql reads the server and the credentials from PGHOST, PGUSER and PGPASSWORD.
entry=$(head -c "${CONTENT_LENGTH:-0}")
if entries=$(psql -XqAt -v ON_ERROR_STOP=1 -v "entry=$entry" <<'SQL'
insert into entries select :'entry' where :'entry' <> '';
select message from entries;
SQL
); then
	printf 'Content-Type: text/plain\r\n\r\n%s\n' "$entries"
else
	printf 'Status: 503 Service Unavailable\r\n\r\n'
fi
