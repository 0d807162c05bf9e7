# Liquid cooling. Its metrics have no standard names, so replace these with those of your vendor.
source: coolant
labels: {cdu: [cdu], loop: [loop]}
fields:
  coolant_flow_liters_per_minute: [{metric: coolant_flow_liters_per_minute}]
  coolant_supply_temperature_celsius: [{metric: coolant_supply_temperature_celsius}]
  coolant_return_temperature_celsius: [{metric: coolant_return_temperature_celsius}]
  coolant_supply_pressure_pascals: [{metric: 'coolant_pressure_pascals{side=~"supply|"}'}]
  coolant_return_pressure_pascals: [{metric: 'coolant_pressure_pascals{side="return"}'}]
  coolant_differential_pressure_pascals: [{metric: coolant_differential_pressure_pascals}]
  coolant_leak:
    - {metric: coolant_leak_detected}
    - {metric: redfish_chassis_leak_detector_health, if: "> 1"} # 1 is OK, 2 a warning and 3 critical.
