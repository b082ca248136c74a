//! Tests of parsing, evaluation and cost limits.

use proptest::prelude::*;

use super::library::Function;
use super::*;

/// One expression per line, each of which evaluates to true.
const TRUE_EXPRESSIONS: &str = r#"
1 + 2 * 3 == 7 && (1 + 2) * 3 == 9 && 7 - 2 - 1 == 4 && -7 / 2 == -3 && -7 % 2 == -1 && 2 -1 == 1 && - -1 == 1
0x1F == 31 && 3u + 4u == 7u && 1.5e1 == 15.0 && .5 + 0.25 == 0.75 && -9223372036854775808 < 0
1 == 1.0 && 1u == 1 && 2 > 1.5 && 9223372036854775807 < 9223372036854775808u && 1 != 'a' && null == null
'a' < 'b' && b'a' + b'\xff' == b'a\377' && false < true && !!true // a comment
"it's" == 'it\'s' && r'\d' == '\\d' && '''a'b''' == "a'b" && '\u00e4\x41\101' == 'äAA'
(false ? 1 : true ? 2 : 3) == 2 && (true ? 1 : 1 / 0) == 1
(1 / 0 == 1 || true) && !(1 / 0 == 1 && false) && [0, 1].exists(n, 1 / n == 1) && ![0, 2].all(n, 1 / n == 1)
2 in [1, 2,] && 'a' in {'a': 1} && !(1 in {}) && [1] + [2] == [1, 2] && [1, 2] != [2, 1] && {1: 'a'}[1u] == 'a'
has({'a': 1}.a) && !has({'a': 1}.b) && {'a-b': 1}.a__dash__b == 1 && {'in': 1}.__in__ == 1 && {'namespace': 1}.namespace == 1
[1, 2].exists_one(n, n > 1) && ![2, 2].exists_one(n, n > 1) && [].all(n, false) && {'a': 1}.all(k, k == 'a')
[1, 2, 3].filter(n, n > 1).map(n, n * 2) == [4, 6] && [1, 2].map(n, n > 1, -n) == [-2] && [[1]].all(n, n.all(n, n == 1))
[5, 6].all(i, n, n == i + 5) && {'a': 1}.existsOne(k, v, v == 1) && [5, 6].transformList(i, n, i > 0, n) == [6]
{'a': 1}.transformMap(k, v, v + 1) == {'a': 2}
{'a': {'b': 1}}.?a.b.value() == 1 && {}.?a.b.orValue(2) == 2 && ![1][?1].hasValue() && optional.of(1).orValue(1 / 0) == 1
optional.none().or(optional.of(1)) == optional.of(1) && !optional.ofNonZeroValue('').hasValue()
optional.of(1).optMap(n, n + 1).value() == 2 && !optional.of({}).optFlatMap(m, m.?a).hasValue() && [?{}.?a, 1] == [1] && {?'a': {}.?a} == {}
size('äb') == 2 && bytes('äb').size() == 3 && size({'a': 1}) == 1 && type(1) == int && type('') != type([]) && dyn(1) == 1
int('-3') == -3 && int(2.9) == 2 && uint(3) == 3u && double('1.5') == 1.5 && string(1.5) == '1.5' && string(2.0) == '2' && bool('true')
'abc'.contains('b') && 'abc'.startsWith('ab') && 'abc'.endsWith('bc') && 'äbcb'.indexOf('b') == 1 && 'äbcb'.indexOf('b', 2) == 3
'äbcb'.lastIndexOf('b') == 3 && 'äbcb'.lastIndexOf('b', 2) == 1 && 'a'.indexOf('x') == -1 && 'äb'.charAt(1) == 'b' && 'a'.charAt(1) == ''
'äbc'.substring(1) == 'bc' && 'äbc'.substring(0, 2) == 'äb' && 'ÄB'.lowerAscii() == 'Äb' && 'a'.upperAscii() == 'A' && ' a\n'.trim() == 'a'
'aaa'.replace('a', 'b', 2) == 'bba' && 'a,b,'.split(',') == ['a', 'b', ''] && 'a,b,c'.split(',', 2) == ['a', 'b,c'] && 'äb'.split('') == ['ä', 'b']
''.split(',') == [''] && 'a'.split(',', 0) == [] && ['a', 'b'].join('-') == 'a-b' && strings.quote('a"\n') == '"a\\"\\n"'
'%s has %d%% of %.2f: %s %x'.format(['a', 3, 1.5, [1, {'k': null}], 255]) == 'a has 3% of 1.50: [1, {k: null}] ff'
'abc'.matches('^a.c$') && matches('xabc', 'b') && 'a12b3'.find('[0-9]+') == '12' && 'a12b3'.findAll('[0-9]+') == ['12', '3'] && '123'.findAll('.', 1) == ['1']
[1, 2].isSorted() && ![2, 1].isSorted() && [1, 2].sum() == 3 && [].sum() == 0 && [2, 1, 3].min() == 1 && ['a', 'b'].max() == 'b'
[1, 2, 1].indexOf(1) == 0 && [1, 2, 1].lastIndexOf(1) == 2 && [1, 2, 1].distinct() == [1, 2] && [[1], [2]].flatten().reverse() == [2, 1]
[3, 1, 2].sort().slice(1, 3) == [2, 3] && lists.range(2) == [0, 1] && [1, 2].last().value() == 2 && ![].first().hasValue()
sets.contains([1, 2], [2]) && !sets.contains([1], [2]) && sets.equivalent([1, 1, 2], [2, 1]) && sets.intersects([1, 2], [2, 3]) && !sets.intersects([1], [])
duration('1h30m') == duration('5400s') && duration('-1.5ms') < duration('0') && string(duration('1m')) == '60s' && duration('90m').getHours() == 1
duration('90s').getMinutes() == 1 && duration('1m').getSeconds() == 60 && duration('1s').getMilliseconds() == 1000
timestamp('2026-01-31T23:00:00-02:00') - duration('1h') == timestamp('2026-02-01T00:00:00Z') && int(timestamp(60)) == 60
[timestamp('2026-02-01T10:00:00Z')].all(t, [t.getFullYear(), t.getMonth(), t.getDate(), t.getDayOfMonth(), t.getDayOfWeek(), t.getHours()] == [2026, 1, 1, 0, 0, 10])
quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('500m').isLessThan(quantity('1')) && quantity('1k').compareTo(quantity('1000')) == 0
quantity('1k').add(1).sub(quantity('2')).asInteger() == 999 && !quantity('1m').isInteger() && quantity('-1m').sign() == -1 && !isQuantity('1GB')
quantity('1500m').asApproximateFloat() == 1.5 && quantity('1') == quantity('1000m')
semver('1.10.0').isGreaterThan(semver('1.9.0')) && semver('1.0.0-a.2').isLessThan(semver('1.0.0-a.10')) && semver('1.0.0-a').isLessThan(semver('1.0.0'))
!isSemver('v1.2') && !isSemver('01.0.0') && [semver('v1.2', true)].all(v, [v.major(), v.minor(), v.patch()] == [1, 2, 0])
isIP('192.0.2.1') && !isIP('192.0.2.01') && !isIP('::ffff:192.0.2.1') && ip('2001:db8::1').family() == 6 && !ip.isCanonical('2001:DB8::1')
ip('::').isUnspecified() && ip('127.0.0.1').isLoopback() && ip('fe80::1').isLinkLocalUnicast() && ip('224.0.0.1').isLinkLocalMulticast() && ip('10.0.0.1').isGlobalUnicast()
cidr('192.0.2.0/24').containsIP('192.0.2.9') && !cidr('0.0.0.0/0').containsIP(ip('::1')) && !cidr('192.0.2.0/24').containsCIDR('192.0.2.0/23')
string(cidr('192.0.2.9/24').masked()) == '192.0.2.0/24' && cidr('::1/128').prefixLength() == 128 && cidr('192.0.2.9/24').ip() == ip('192.0.2.9') && !isCIDR('192.0.2.0/33')
[url('HTTPS://ann@[::1]:8443/a b?k=1&k=a%20b#c')].all(u, [u.getScheme(), u.getHost(), u.getHostname(), u.getPort(), u.getEscapedPath()] == ['https', '[::1]:8443', '::1', '8443', '/a%20b'])
url('/?k=1&k=a%20b').getQuery() == {'k': ['1', 'a b']} && isURL('mailto:ann') && !isURL('example.com/a') && !isURL('http://a:b/') && !isURL('http://a b/')
!format.dns1123Label().validate('1a').hasValue() && format.dns1035Label().validate('1a').hasValue() && !format.named('none').hasValue()
[format.dns1123LabelPrefix(), format.dns1123SubdomainPrefix(), format.dns1035LabelPrefix()].all(f, !f.validate('a-').hasValue() && f.validate('-').hasValue())
[format.dns1123Subdomain(), format.qualifiedName(), format.labelValue(), format.uri(), format.uuid(), format.byte(), format.date(), format.datetime()].all(f, f.validate('a b').hasValue())
cel.bind(a, 2, cel.bind(a, a + 1, [1].map(n, n + a) == [4]) && a == 2) && cel.bind(unused, 1 / 0, true)
['bb', 'c', 'aa'].sortBy(s, size(s)) == ['c', 'bb', 'aa'] && [].sortBy(s, s) == [] && [[[1]], 2].flatten(2) == [1, 2] && [[1]].flatten(0) == [[1]]
{'a': 1, 'b': 2}.transformMapEntry(k, v, v > 1, {v: k}) == {2: 'b'} && ['a'].transformMapEntry(i, s, {s: i}) == {'a': 0}
'äb'.reverse() == 'bä' && [1].includes(1) && 'ab'.includes('ab') && !'ab'.includes('a') && optional.unwrap([{}.?a, optional.of(1)]) == [1] && [{}.?a].unwrapOpt() == []
{1: 'a'}[1.0] == 'a' && [5, 6][dyn(1.0)] == 6 && 1.0 in {1u: 0} && !(1.5 in {1: 0}) && !{1: 0}[?1.5].hasValue()
strings.quote('\a\v\x01\u200b\'') == '"\\a\\v\x01\u200b\'"' && [string(1e6), string(1e-5), string(-1.0 / 0.0)] == ['1e+06', '1e-05', '-Inf']
'%b %b %o %X %x %.2e %d'.format([-5, true, 8, 255, 'hi', 1234.5, 2.5]) == '-101 1 10 FF 6869 1.23e+03 2.5'
'%f %s %s'.format([1.0 / 0.0, 1e21, {true: 0, 10: 0, 9: 0}]) == 'Infinity 1000000000000000000000 {10: 0, 9: 0, true: 0}'
cel.bind(t, timestamp('2024-12-31T23:30:00Z'), [t.getDayOfYear(), t.getDayOfYear('Europe/Berlin'), t.getMinutes('-00:45')] == [365, 0, 45])
type(duration('1s')) == google.protobuf.Duration && type(timestamp(0)) == google.protobuf.Timestamp && type(ip('::')) == net.IP
'é'.matches(r'^\p{L}$') && !'é'.matches(r'\w') && '٧7'.find(r'\d') == '7'
"#;

fn parse_and_evaluate(text: &str, meter: &mut CostMeter) -> EvalResult {
    let expression = parse(text, &[]).unwrap_or_else(|cause| panic!("{text}: {cause}"));
    evaluate(&expression, &[], meter)
}

#[test]
fn expressions_follow_the_specification() {
    let lines = TRUE_EXPRESSIONS
        .trim()
        .lines()
        .map(|line| (line, parse_and_evaluate(line, &mut CostMeter::default())));
    let others: Vec<_> = lines
        .filter(|(_, given)| !matches!(given, Ok(Value::Bool(true))))
        .collect();
    assert!(others.is_empty(), "{others:#?}");
}

#[test]
fn every_function_has_a_test_expression() {
    for function in Function::all(Dialect::Rules) {
        assert!(
            TRUE_EXPRESSIONS.contains(&format!("{}(", function.name)),
            "{}",
            function.name
        );
    }
}

#[test]
fn invalid_operations_fail_at_runtime() {
    for (text, expected) in [
        ("9223372036854775807 + 1", "overflow"),
        ("-9223372036854775808 / -1", "overflow"),
        ("18446744073709551615u * 18446744073709551615u", "overflow"),
        ("int(1e19)", "overflow"),
        ("1 % 0", "division by zero"),
        ("1 + 1.0", "no such overload: +(int, double)"),
        ("{'a': 1}.b == 1 || false", "no such key: b"),
        ("[1][-1]", "no such index"),
        ("[0, 1].exists_one(n, 1 / n == 1)", "division by zero"),
        ("'abc'.substring(2, 1)", "from 2 to 1"),
        ("'a'.matches('(' + '')", "not a valid regular expression"),
        ("duration('1d')", "not a valid duration"),
        ("duration('9999999999h')", "not a valid duration"),
        ("[1, 'a'].sort()", "no such overload"),
        ("[1, 'a'].sortBy(x, x)", "no such overload"),
        ("[1][0.5]", "no such overload"),
        ("{1.0: 1}", "not a valid map key"),
        ("{1: 1, 1u: 2}", "repeated key"),
        ("[1, 1].transformMapEntry(i, n, {n: i})", "repeated key"),
        ("int(-9223372036854775808.0)", "overflow"),
        ("uint(-0.5)", "overflow"),
        ("cel.bind(a, 1 / 0, a)", "division by zero"),
        ("timestamp(0).getHours('Nowhere')", "not a valid time zone"),
        ("optional.none().value()", "no value"),
    ] {
        let message = parse_and_evaluate(text, &mut CostMeter::default())
            .expect_err(text)
            .to_string();
        assert!(message.contains(expected), "{text}: {message}");
    }
}

#[test]
fn parser_rejects_unknown_names_and_oversized_input() {
    for (text, expected) in [
        ("a".to_owned(), "`a` is not a declared variable"),
        (
            "math.abs(1)".to_owned(),
            "the function `math.abs` is not supported",
        ),
        (
            "[1].groupBy(n, n)".to_owned(),
            "the method `groupBy` is not supported",
        ),
        ("'a'.size(1)".to_owned(), "`size` is not supported with 1"),
        ("cel.bind(a, a, 1)".to_owned(), "`a` is not a declared variable"),
        ("1 +".to_owned(), "a value is expected at its end"),
        ("1 2".to_owned(), "an operator is expected at `2`"),
        ("'a".to_owned(), "an unterminated string"),
        ("has(1)".to_owned(), "takes a field"),
        ("9223372036854775808".to_owned(), "64 bits"),
        ("(".repeat(10_000), "nested deeper"),
        ("!".repeat(10_000) + "true", "nested operations"),
        ("1+".repeat(10_000) + "1", "nested operations"),
        (" ".repeat(100_001), "more than 100000 bytes"),
    ] {
        let message = parse(&text, &[]).expect_err(expected).0;
        assert!(message.contains(expected), "{expected}: {message}");
    }
}

/// The limits must be safe on a test thread's stack in an unoptimized build.
#[test]
fn largest_expressions_do_not_overflow_the_stack() {
    let nested = "[1].all(n, ".repeat(31) + &"1+".repeat(65) + "1 > 0" + &")".repeat(31);
    for text in [nested, "false || ".repeat(10_000) + "true"] {
        assert!(matches!(
            parse_and_evaluate(&text, &mut CostMeter::default()),
            Ok(Value::Bool(true))
        ));
    }
    let deep = parse_and_evaluate(
        &("[1]".to_owned() + &".map(n, [[[n]]])".repeat(60)),
        &mut CostMeter::default(),
    );
    assert!(deep.expect_err("180 levels").to_string().contains("levels"));
}

#[test]
fn expensive_expressions_hit_the_rule_cost_limit() {
    let doubled = |first: &str, how: &str| format!("[{first}]{}", format!(".map(x, {how})").repeat(40));
    let long = "lists.range(1000).map(n, 'aaaaaaaaaa').join()";
    for text in [
        "[lists.range(1000)].all(l, l.all(a, l.all(b, l.all(c, true)))) || true".to_owned(),
        "lists.range(9223372036854775807)".to_owned(),
        "lists.range(10000).distinct()".to_owned(),
        doubled("1", "[x, x]") + ".flatten(99)",
        doubled("'ab'", "x + x"),
        doubled("[1]", "x + x"),
        doubled("1", "[x, x]") + ".all(x, x == x)",
        format!("'%s'.format({})", doubled("1", "[x, x]")),
        format!("{long}.replace('a', {long})"),
        format!("{long}.split('').join({long})"),
        format!("{long}.matches('(a{{1,100}}){{1,50}}b')"),
        format!("{long}.findAll('.*b|a')"),
        "lists.range(1000).map(n, ''.matches('a{9000}' + string(n)))".to_owned(),
    ] {
        assert_eq!(
            parse_and_evaluate(&text, &mut CostMeter::default()).err(),
            Some(Error::RuleCostExceeded),
            "{text}"
        );
    }
}

#[test]
fn rules_share_the_request_cost_limit() {
    let mut meter = CostMeter::default();
    let outcomes = (0..12).map(|_| parse_and_evaluate("lists.range(900000).size()", &mut meter).err());
    assert_eq!(
        outcomes.enumerate().find(|(_, error)| error.is_some()),
        Some((11, Some(Error::RequestCostExceeded)))
    );
}

fn any_value() -> impl Strategy<Value = &'static str> {
    let all = "0 -1 2 -9223372036854775808 9223372036854775807 1u 0.0/0.0 '' 'ä%.ä' '%ä' '1.5h' '[:' 'a://[' b'\\xff' [] [1,2.0] ['ä',''] {} null true \
        optional.none() duration('1s') timestamp(0) quantity('8Ei') ip('::') cidr('::/0') url('/') semver('1.0.0') format.uri()";
    prop::sample::select(Vec::from_iter(all.split(' ')))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_function_or_operator_panics(a in any_value(), b in any_value(), c in any_value()) {
        let calls = Function::all(Dialect::Rules).flat_map(|Function { name, .. }| {
            [format!("{name}({a})"), format!("{name}({a}, {b})"), format!("({a}).{name}()"), format!("({a}).{name}({b})"), format!("({a}).{name}({b}, {c})")]
        });
        let operations = Operator::BY_PRECEDENCE.concat().into_iter().map(|operator| format!("({a}) {} ({b})", operator.symbol()));
        for expression in calls.chain(operations).filter_map(|text| parse(&text, &[]).ok()) {
            drop(evaluate(&expression, &[], &mut CostMeter::default()));
        }
    }

    #[test]
    fn arbitrary_source_does_not_panic(text in r#"([-+!?:.,()\[\]{}'"\\ äbrux019e]|has|\.all|true){0,12}"#) {
        if let Ok(expression) = parse(&text, &["x"]) {
            drop(evaluate(&expression, &[Value::list(vec![Value::Null])], &mut CostMeter::default()));
        }
    }
}

#[path = "../../../tests/fuzz/parsers/checks/cel.rs"]
mod fuzz;
