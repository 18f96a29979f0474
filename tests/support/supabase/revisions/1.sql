CREATE OR REPLACE FUNCTION "public".dreamer_lock_call(operation text, argument text, nonce text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = '' SET default_transaction_isolation = 'read committed' AS $$
DECLARE reply text; durability text; receipt jsonb;
BEGIN
  IF NOT pg_has_role('service_role', 'USAGE') OR NOT has_schema_privilege('dreamer_lock', 'USAGE') THEN
    RAISE insufficient_privilege;
  END IF;
  CASE operation
  WHEN 'acquire' THEN reply := dreamer_lock.acquire(argument);
  WHEN 'acquire_all' THEN reply := dreamer_lock.acquire_all(argument);
  WHEN 'enqueue' THEN reply := dreamer_lock.enqueue(argument);
  WHEN 'release' THEN
    PERFORM dreamer_lock.check_transaction();
    durability := current_setting('synchronous_commit');
    reply := dreamer_lock.release(argument)::jsonb - 'isHurried';
    PERFORM dreamer_lock.withdraw((argument::jsonb || jsonb_build_object('owner', owner))::text)
      FROM jsonb_extract_path_text(argument::jsonb, 'owner') owner WHERE owner ~ '^[0-9a-f]{32}@';
    PERFORM set_config('synchronous_commit', durability, true);
  WHEN 'withdraw' THEN reply := dreamer_lock.withdraw(argument);
  WHEN 'extend' THEN reply := dreamer_lock.extend(argument);
  WHEN 'prolong' THEN
    receipt := jsonb_build_object('key', 'dreamer_lock:receipt:' || nonce, 'value', '', 'ms', 86400000);
    IF dreamer_lock.write((receipt || '{"token": 0}')::text)::boolean THEN
      PERFORM dreamer_lock.write((receipt || '{"token": 1}')::text);
      reply := dreamer_lock.prolong(argument);
    ELSE
      reply := dreamer_lock.inquire(argument);
    END IF;
  WHEN 'rename' THEN reply := dreamer_lock.rename(argument);
  WHEN 'raise_fence' THEN reply := dreamer_lock.raise_fence(argument);
  WHEN 'force_release' THEN
    PERFORM dreamer_lock.check_transaction();
    durability := current_setting('synchronous_commit');
    reply := dreamer_lock.force_release(argument);
    PERFORM dreamer_lock.withdraw((argument::jsonb || jsonb_build_object('owner', owner))::text)
      FROM jsonb_array_elements_text(argument::jsonb->'owners') owner WHERE owner ~ '^[0-9a-f]{32}@';
    PERFORM set_config('synchronous_commit', durability, true);
  WHEN 'inquire' THEN reply := dreamer_lock.inquire(argument);
  WHEN 'inspect' THEN
    IF argument LIKE '[%' THEN
      SELECT json_agg(dreamer_lock.inspect(one)::json ORDER BY n) INTO reply
        FROM json_array_elements_text(argument::json) WITH ORDINALITY each (one, n);
    ELSE
      reply := dreamer_lock.inspect(argument);
    END IF;
  WHEN 'list' THEN reply := dreamer_lock.list(argument);
  WHEN 'read_result' THEN reply := dreamer_lock.read_result(argument);
  WHEN 'keep_result' THEN reply := dreamer_lock.keep_result(argument);
  WHEN 'forget_result' THEN
    receipt := jsonb_build_object('key', 'dreamer_lock:receipt:' || nonce, 'value', '', 'ms', 86400000);
    IF dreamer_lock.write((receipt || '{"token": 0}')::text)::boolean THEN
      PERFORM dreamer_lock.write((receipt || '{"token": 1}')::text);
      reply := dreamer_lock.forget_result(argument);
    ELSE
      reply := 'false';
    END IF;
  WHEN 'write' THEN reply := dreamer_lock.write(argument);
  WHEN 'status' THEN
    PERFORM dreamer_lock.check_transaction();
    reply := json_build_object('unsweptMs', dreamer_lock.unswept_ms('{}')::float8, 'revision', coalesce(substring(pg_get_functiondef(to_regprocedure('dreamer_lock.version()'))
    FROM 'revision ([0-9]+)')::int, 1));
  ELSE RAISE undefined_function;
  END CASE;
  RETURN nonce || reply;
END $$;