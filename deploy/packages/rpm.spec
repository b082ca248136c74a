# A template: deploy/package replaces the placeholders.
Name: @name@
Version: @version@
Release: 1
Summary: @summary@
License: Apache-2.0
Group: System Environment/Daemons
Packager: @maintainer@
URL: https://bulkhead.io
@requires@

%description
@description@

%install
cp -a @tree@/. %{buildroot}

%files -f @files@
%license /usr/share/licenses/@name@

%changelog
* @date@ @maintainer@ - @version@-1
- See the Git history.
